//! The console's client of the REST API.

use stor_api::objects::Identity;
use stor_api::reads;
pub(crate) use stor_rest::in_process::{Api, Result, operation, problem};

/// Percent-encodes text for a path segment or a query value of a link.
pub(crate) fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Verifies the client's token, and returns what it may do.
pub(crate) async fn identity(api: &Api) -> Result<Identity> {
    api.send(reads::identity())
        .await
        .map_err(|failure| match failure.status {
            404 => problem(
                503,
                "the leading controller runs a release without the console; finish the upgrade",
            ),
            _ => failure,
        })
}
