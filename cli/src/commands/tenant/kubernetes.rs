//! The Helm values that connect a Kubernetes cluster as a tenant: the controllers' addresses and new tokens.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stor_api::calls::{self, Call};
use stor_api::objects::{Controller, Tenant, TokenRole, TokenSpec};
use stor_input::address::{self, PEER_PORT};

use crate::context::Context;
use crate::error::Failure;
use crate::output::{self, Format};
use crate::parse;

/// Name of the Secret in a manifest.
const SECRET_NAME: &str = "stor";
/// The port of an API address that has none.
const HTTPS_PORT: u16 = 443;

/// The chart's values, as named in `deploy/kubernetes/chart/values.yaml`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Values {
    #[serde(flatten)]
    addresses: Addresses,
    tenant: String,
    secret: Secret,
}

#[derive(PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Addresses {
    controllers: Vec<String>,
    api_port: u16,
    satellite_port: u16,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Secret {
    /// The name of an existing Secret.
    Name(&'static str),
    #[serde(rename_all = "camelCase")]
    Tokens { token: String, join_token: String },
}

/// Creates the tenant if `new` is given, creates its tokens, and prints the values. With `secret_file`, the
/// tokens go there instead.
pub(super) async fn print_values(
    context: &Context,
    tenant: &str,
    new: Option<Call<Tenant>>,
    secret_file: Option<&Path>,
) -> Result<(), Failure> {
    let client = &context.client;
    let taken: Vec<_> = client
        .tokens()
        .await?
        .into_iter()
        .map(|token| token.name)
        .collect();
    let spec = TokenSpec {
        name: token_name(tenant, &taken),
        role: TokenRole::Tenant,
        days: None,
        tenant: Some(tenant.to_owned()),
        nonce: None,
        networks: Vec::new(),
    };
    // The tokens of a tenant that does not exist yet cannot be planned.
    let requests = match &new {
        Some(new) => vec![new.clone().dry_run()],
        None => vec![
            calls::create_token(&spec).dry_run(),
            calls::tenant_join_token(tenant).dry_run(),
        ],
    };
    context.preview(requests).await?;
    let (addresses, mut notes) = addresses(&client.controllers().await?)?;
    // Create the file first, because a token that cannot be saved is useless.
    let mut manifest = secret_file.map(Manifest::create).transpose()?;
    if let Some(new) = &new {
        context.send(new.clone()).await?;
    }
    let token = client.create_token(&spec).await?.token;
    let join_token = context.send(calls::tenant_join_token(tenant)).await?.token;
    let mut commands = Vec::new();
    let secret = if let Some(manifest) = &mut manifest {
        manifest.write(&token, &join_token)?;
        commands.push("kubectl create namespace stor".to_owned());
        commands
            .push("kubectl label namespace stor pod-security.kubernetes.io/enforce=privileged".to_owned());
        commands.push(format!(
            "kubectl apply --namespace stor --filename {}",
            manifest.path.display()
        ));
        Secret::Name(SECRET_NAME)
    } else {
        notes.push("the values contain the tenant's tokens; keep the file private".to_owned());
        Secret::Tokens { token, join_token }
    };
    commands.push(format!(
        "helm install stor CHART --namespace stor --create-namespace --values {tenant}.yaml"
    ));
    if new.is_none() || spec.name != tenant {
        notes.push(format!(
            "API token {} was created, and any previous join token is revoked; earlier API tokens stay valid \
             until `storctl token delete`. To update an installation, use `helm upgrade`",
            spec.name
        ));
    }
    let values = Values {
        addresses,
        tenant: tenant.to_owned(),
        secret,
    };
    let steps = format!(
        "save these values as {tenant}.yaml, then run:\n  {}",
        commands.join("\n  ")
    );
    let text = format!(
        "# Helm values for tenant {tenant}; {}\n{}",
        steps.replace('\n', "\n# "),
        output::yaml(&values)?
    );
    context.out.object(&values, |_| text)?;
    if context.out.format == Format::Table {
        notes.push(steps);
    }
    for note in notes {
        output::note(&format!("note: {note}"));
    }
    Ok(())
}

/// The tenant's name, with a number if a token of that name exists.
fn token_name(tenant: &str, taken: &[String]) -> String {
    let numbered = (2..=taken.len() + 1).map(|number| {
        let name = format!("{tenant}-{number}");
        if parse::token_name(&name).is_ok() {
            name
        } else {
            format!("kubernetes-{number}")
        }
    });
    let mut names = std::iter::once(tenant.to_owned()).chain(numbered);
    names.find(|name| !taken.contains(name)).unwrap_or_default()
}

/// Returns the controllers' addresses, and warnings about those that may not work. The chart has one host for
/// each controller, and the same two ports for all.
fn addresses(controllers: &[Controller]) -> Result<(Addresses, Vec<String>), Failure> {
    let (mut found, mut notes) = (None, Vec::new());
    for controller in controllers {
        let name = &controller.name;
        let (host, api_port) = split(&controller.api_address, HTTPS_PORT)?;
        let (peer_host, satellite_port) = split(&controller.peer_address, PEER_PORT)?;
        let addresses = found.get_or_insert(Addresses {
            controllers: Vec::new(),
            api_port,
            satellite_port,
        });
        if (addresses.api_port, addresses.satellite_port) != (api_port, satellite_port) {
            notes.push(format!(
                "controller {name} is omitted, because the chart needs the same ports on all controllers"
            ));
            continue;
        }
        if host != peer_host {
            notes.push(format!(
                "controller {name} has the API address {host} and the peer address {peer_host}; the chart uses \
                 {peer_host} for both"
            ));
        }
        if peer_host == "localhost" || peer_host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            notes.push(format!(
                "controller {name} has the loopback address {peer_host}, which other machines cannot reach"
            ));
        }
        addresses.controllers.push(if peer_host.contains(':') {
            format!("[{peer_host}]")
        } else {
            peer_host.to_owned()
        });
    }
    let found = found.ok_or_else(|| Failure::failed("the cluster lists no controllers"))?;
    Ok((found, notes))
}

fn split(url: &str, default_port: u16) -> Result<(&str, u16), Failure> {
    let address = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (host, port) = address::host_and_port(address.trim_end_matches('/')).map_err(|error| {
        Failure::failed(format!("cannot use the controller address {url}")).detail(error.to_string())
    })?;
    Ok((host, port.unwrap_or(default_port)))
}

/// A new file for the manifest of the Secret. It is removed unless it has been written.
struct Manifest {
    path: PathBuf,
    file: File,
    is_written: bool,
}

impl Manifest {
    fn create(path: &Path) -> Result<Self, Failure> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        Ok(Self {
            path: path.to_owned(),
            file: file.map_err(|error| write_failure(path, &error))?,
            is_written: false,
        })
    }

    fn write(&mut self, token: &str, join_token: &str) -> Result<(), Failure> {
        let text = format!(
            "apiVersion: v1\nkind: Secret\nmetadata:\n  name: {SECRET_NAME}\nstringData:\n  token: {token}\n  \
             join-token: {join_token}\n"
        );
        let written = self
            .file
            .write_all(text.as_bytes())
            .and_then(|()| self.file.sync_all());
        self.is_written = written.is_ok();
        written.map_err(|error| write_failure(&self.path, &error))
    }
}

impl Drop for Manifest {
    fn drop(&mut self) {
        if !self.is_written {
            // The command is already failing with a more useful error.
            drop(fs::remove_file(&self.path));
        }
    }
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {}", path.display())).detail(error.to_string())
}

#[cfg(test)]
mod tests {
    use stor_api::objects::ControllerRole;

    use super::*;

    fn controller(host: &str, api_port: u16) -> Controller {
        Controller {
            name: "c".into(),
            id: 1,
            api_address: format!("https://{host}:{api_port}"),
            peer_address: format!("https://{host}:3369"),
            role: ControllerRole::Leader,
            online: true,
            refusal: None,
            lag: None,
        }
    }

    #[test]
    fn values_list_the_controllers_that_share_their_ports() {
        let controllers = [("[fd00::11]", 3370), ("c2.example", 3370), ("10.0.0.13", 9)];
        let (addresses, notes) = addresses(&controllers.map(|(host, port)| controller(host, port))).unwrap();
        assert_eq!(notes.len(), 1);
        let values = Values {
            addresses,
            tenant: "123".into(),
            secret: Secret::Tokens {
                token: "a".into(),
                join_token: "b".into(),
            },
        };
        assert_eq!(
            output::yaml(&values).unwrap(),
            "controllers:\n- '[fd00::11]'\n- c2.example\napiPort: 3370\nsatellitePort: 3369\ntenant: '123'\n\
             secret:\n  token: a\n  joinToken: b\n"
        );
    }

    #[test]
    fn api_token_gets_a_free_name() {
        assert_eq!(token_name("kc1", &[]), "kc1");
        assert_eq!(token_name("kc1", &["kc1".into(), "kc1-2".into()]), "kc1-3");
    }
}
