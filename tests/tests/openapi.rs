//! A client that openapi-python-client generates from the served document. The scenario is
//! `tests/openapi/scenario.py`.

use std::fs;

use anyhow::ensure;
use stor_tests::clients::{run, run_ok};
use stor_tests::{cluster, http};

use crate::linstor::clients_venv;

#[test]
fn generated_client_manages_a_volume_with_typed_fields() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (dir, bin) = (
            cluster.scratch().display().to_string(),
            clients_venv()?.join("bin"),
        );
        for (path, file) in [("/api/v1/openapi.json", "api.json"), ("/ca.pem", "ca.pem")] {
            let response = http::request(&cluster.socket("c1"), "GET", path, "")?;
            fs::write(format!("{dir}/{file}"), response.body)?;
        }
        // The hooks only format the code.
        fs::write(format!("{dir}/generator.json"), r#"{"post_hooks": []}"#)?;
        let generated = run(
            &bin.join("openapi-python-client").to_string_lossy(),
            &[
                "generate".to_owned(),
                "--meta=none".to_owned(),
                format!("--config={dir}/generator.json"),
                format!("--path={dir}/api.json"),
                format!("--output-path={dir}/stor"),
            ],
        )?;
        // The generator leaves out what it warns about. It knows no type for a certificate.
        let warnings = generated
            .stderr
            .lines()
            .filter(|line| line.starts_with("WARNING"));
        ensure!(
            generated.ok && warnings.eq(["WARNING parsing GET /ca.pem within controller."]),
            "{generated:?}"
        );
        let token = cluster.storctl_line("token create python --role operator")?;
        let scenario = [
            format!("TOKEN={}", token.trim()),
            format!("PYTHONPATH={dir}"),
            bin.join("python").display().to_string(),
            concat!(env!("CARGO_MANIFEST_DIR"), "/openapi/scenario.py").to_owned(),
            format!("https://127.0.0.1:{}", cluster.port("c1")?),
            format!("{dir}/ca.pem"),
        ];
        run_ok("env", &scenario).map(drop)
    })
}
