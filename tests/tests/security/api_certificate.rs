//! An administrator's certificate for the API, made and verified by OpenSSL.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};
use stor_tests::wait;

/// Runs a script in the scratch directory, and returns its output.
fn shell(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(cluster.scratch())
        .env("API", format!("localhost:{}", cluster.port("c1")?))
        .env("BIN", cluster.program(""))
        .env("TOKEN", cluster.dir().join("admin.token"))
        .output()?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Issues a certificate in the directory `name`, and points the link `live` to it.
fn issue(cluster: &Cluster, name: &str, generate_key: &str) -> anyhow::Result<String> {
    shell(
        cluster,
        &format!(
            "mkdir {name}
             openssl {generate_key} >{name}/key
             openssl req -x509 -key {name}/key -subj /CN={name} -CA issuer.pem -CAkey issuer.key \
               -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE >{name}/chain
             cat issuer.pem >>{name}/chain
             ln -sfn {name} live"
        ),
    )
}

fn wait_served(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let script = "openssl s_client -connect $API -servername localhost -CAfile root.pem -verify_return_error \
                  | openssl x509 -noout -subject";
    wait::that(wait::LONG, &format!("{name} is served"), || {
        Ok(match shell(cluster, script) {
            Ok(subject) if subject.trim().ends_with(name) => Ok(()),
            other => Err(format!("{other:?}")),
        })
    })
}

/// Restarts c1 with a certificate for `localhost` from an intermediate CA.
pub(crate) fn install(cluster: &Cluster) -> anyhow::Result<()> {
    shell(
        cluster,
        "new='openssl req -x509 -newkey rsa:2048 -nodes'
         $new -subj /CN=root -keyout root.key -out root.pem
         $new -subj /CN=issuer -keyout issuer.key -out issuer.pem -CA root.pem -CAkey root.key",
    )?;
    issue(cluster, "first", "genrsa 2048")?;
    let live = |file: &str| format!("{}/live/{file}", cluster.scratch().display());
    cluster.kill(&["c1"])?;
    cluster.start_one(
        "c1",
        &[
            ("STOR_API_CERT_FILE", &live("chain")),
            ("STOR_API_KEY_FILE", &live("key")),
        ],
    )?;
    wait_served(cluster, "first")?;
    cluster.wait_healthy()
}

/// Checks that the `storctl` in `programs` verifies c1 with the cluster's CA, at the name in the certificate.
pub(crate) fn check_pinning_client(cluster: &Cluster, programs: &Path) -> anyhow::Result<()> {
    let list = format!(
        "'{}/storctl' --url https://$API --token-file $TOKEN node list",
        programs.display()
    );
    shell(
        cluster,
        "curl -fsS --noproxy localhost --cacert root.pem -O https://$API/ca.pem",
    )?;
    shell(cluster, &format!("{list}; {list} --ca-file ca.pem")).map(drop)
}

#[test]
fn certificate_is_reloaded_and_every_client_verifies_the_controller() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        install(cluster)?;
        check_pinning_client(cluster, &cluster.program(""))?;
        let list = "$BIN/storctl --url https://$API node list";
        shell(cluster, &format!("{list} --token-file $TOKEN --ca-file root.pem"))?;
        // Without a token, a verified connection ends in "not authorized".
        for (variables, expected) in [
            ("SSL_CERT_FILE=root.pem", "status 5"),
            ("STOR_CA_FILE=root.pem", "status 5"),
            ("STOR_CA_FILE=ca.pem", "status 5"),
            ("", "cannot verify"),
            ("SSL_CERT_FILE=/dev/null", "cannot verify"),
        ] {
            let output = shell(
                cluster,
                &format!("env -i {variables} {list} 2>&1 || echo status $?"),
            )?;
            ensure!(output.contains(expected), "{variables}: {output}");
        }

        for (name, generate_key) in [
            ("pkcs1", "genrsa -traditional 4096"),
            ("sec1", "ecparam -genkey -name prime256v1"),
            ("p384", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384"),
        ] {
            issue(cluster, name, generate_key)?;
            wait_served(cluster, name)?;
        }
        for (damage, reason) in [
            ("cp first/key live/", "does not match"),
            (
                "openssl pkey -in first/key -aes128 -passout pass:secret >live/key",
                "is encrypted",
            ),
            ("openssl genrsa 1024 >live/key", "no usable private key"),
            ("truncate -s -100 live/chain", "no complete X.509"),
        ] {
            shell(cluster, damage)?;
            cluster.wait_logged("c1", reason, 1)?;
            wait_served(cluster, "p384")?;
            let init = "$BIN/stor-controller init --name c --dir new --api-cert-file live/chain --api-key-file live/key";
            let refusal = shell(cluster, &format!("! {init} 2>&1 && test ! -e new"))?;
            ensure!(refusal.contains(reason), "{refusal}");
        }
        shell(cluster, "cat first/key first/chain | tee live/key >live/chain")?;
        wait_served(cluster, "first")
    })
}
