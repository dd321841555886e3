//! `storctl token renew`: the same token, which knows the cluster by its present authority.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use stor_api::client::Wish;
use stor_host::atomic_file::{Draft, OWNER_ONLY};
use stor_pki::AccessToken;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;

/// The cluster names its authority over a connection for which the one before is believed.
pub(super) async fn renew(context: &Context) -> Result<(), Failure> {
    let Some(path) = &context.token_file else {
        return Err(Failure::new(Exit::Usage, "there is no token to renew")
            .help("name its file with --token-file or STOR_TOKEN_FILE, and a controller with --url https://HOST:PORT"));
    };
    if context.planned(&Wish::RenewToken).await? {
        return Ok(());
    }
    let cannot = |error: String| Failure::failed(format!("{} is not renewed", path.display())).why(error);
    let text = stor_input::text::read(path).map_err(|error| cannot(error.to_string()))?;
    let token: AccessToken = text.parse().map_err(|error| cannot(format!("{error}")))?;
    let renewed = context.client.renew_token().await?;
    let token = token
        .naming(&renewed.fingerprint)
        .ok_or_else(|| cannot("the cluster named no authority".to_owned()))?;
    replace(path, &format!("{}\n", token.reveal())).map_err(|error| cannot(error.to_string()))?;
    context.out.done(
        &Done::new("token", &token.id.to_string(), "renewed"),
        &format!(
            "the token in {} names the cluster's present authority",
            path.display()
        ),
    )
}

/// For those who could read the file before, and whole or as it was: it may be the only copy.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let before = fs::metadata(&path)?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let temporary = path.with_file_name(name);
    let write = || {
        let draft = Draft::create_at(&path, temporary.clone(), OWNER_ONLY)?;
        let file = draft.file();
        let made = file.metadata()?;
        if (made.uid(), made.gid()) != (before.uid(), before.gid()) {
            fchown(file, Some(before.uid()), Some(before.gid()))?;
        }
        file.set_permissions(before.permissions())?;
        draft.write(text.as_bytes())?.commit()
    };
    write().inspect_err(|_| {
        // What could not be written is of no use; it may not be there.
        _ = fs::remove_file(&temporary);
    })
}
