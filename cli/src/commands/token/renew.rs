//! `storctl token renew`: updates a token to pin the cluster's current CA. The secret does not change.

use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::{fs, io};

use stor_api::calls;
use stor_host::atomic_file::{Draft, OWNER_ONLY};
use stor_pki::AccessToken;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;

/// Renews the token file. The fingerprint of the current CA is fetched over a connection that is verified
/// against the previous CA.
pub(super) async fn renew(context: &Context) -> Result<(), Failure> {
    let Some(path) = &context.token_file else {
        return Err(Failure::new(Exit::Usage, "no token file specified").help(
            "specify the file with --token-file or STOR_TOKEN_FILE, and a controller with --url \
                 https://HOST:PORT",
        ));
    };
    let request = context.prepare(calls::renew_token()).await?;
    let renew_failure = |error: String| {
        Failure::failed(format!("cannot renew the token in {}", path.display())).detail(error)
    };
    let text = stor_input::text::read(path).map_err(|error| renew_failure(error.to_string()))?;
    let token: AccessToken = text.parse().map_err(|error| renew_failure(format!("{error}")))?;
    let renewed = request.send().await?;
    let token = token
        .with_fingerprint(&renewed.fingerprint)
        .ok_or_else(|| renew_failure("the controller did not return a valid CA fingerprint".to_owned()))?;
    replace(path, &format!("{}\n", token.reveal())).map_err(|error| renew_failure(error.to_string()))?;
    context.out.done(
        &Done::new("token", &token.id.to_string(), "renewed"),
        &format!("the token in {} now pins the current cluster CA", path.display()),
    )
}

/// Replaces the file atomically, because it may hold the only copy of the token. Preserves its owner and
/// permissions.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let before = fs::metadata(&path)?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let temporary = path.with_file_name(name);
    let write = || {
        let draft = Draft::create_at(&path, temporary.clone(), OWNER_ONLY)?;
        let file = draft.file();
        let created = file.metadata()?;
        if (created.uid(), created.gid()) != (before.uid(), before.gid()) {
            fchown(file, Some(before.uid()), Some(before.gid()))?;
        }
        file.set_permissions(before.permissions())?;
        draft.write(text.as_bytes())?.commit()
    };
    write().inspect_err(|_| {
        // Remove the incomplete temporary file. It may not exist.
        _ = fs::remove_file(&temporary);
    })
}
