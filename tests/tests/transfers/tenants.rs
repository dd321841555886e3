//! Who may import and export, and what the API refuses.

use anyhow::ensure;
use stor_api::calls;
use stor_api::client::{Client, Error, Options};
use stor_api::transfer::{ContentChecksum, ExportRequest, ImportRequest, ImportSummary, TransferState};
use stor_tests::cluster::{self, Cluster};
use stor_tests::{volume, wait};

use super::{create_image, refused, shell};
use crate::backups::MIB;

const IMPORT: &str = "00000001-0000-4000-8000-000000000000";
const EXPORT: &str = "00000002-0000-4000-8000-000000000000";

fn client(cluster: &Cluster, token: &str) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: cluster.client().urls().to_vec(),
        token_file: Some(cluster.scratch().join(token)),
        ca_file: None,
        timeout: wait::LONG,
    })?)
}

#[test]
fn tenants_transfer_only_their_own_data() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        create_image(cluster, "in", 8 * MIB)?;
        shell(
            cluster,
            "for t in a b; do storctl tenant create $t --quota 12Mi; storctl tenant token $t --file $t; done
             storctl token create viewer --role viewer --file viewer
             storctl volume import db1 in --token-file a; storctl volume export db1 - --token-file a | cmp - in
             storctl snapshot create db1@s",
        )?;
        refused(cluster, "storctl volume import db2 in --token-file a", "quota")?;
        refused(
            cluster,
            "storctl volume import db1 in --token-file b",
            "already in use",
        )?;
        refused(
            cluster,
            "storctl volume export db1 out --token-file b",
            "not found",
        )?;
        refused(
            cluster,
            "storctl volume export db1@s out --token-file b",
            "not found",
        )?;
        refused(
            cluster,
            "storctl volume export db1@s out --token-file viewer",
            "permission denied",
        )?;

        let (a, b, viewer) = (
            client(cluster, "a")?,
            client(cluster, "b")?,
            client(cluster, "viewer")?,
        );
        let (data, mut checksum) = ([7; 4096], ContentChecksum::default());
        checksum.update(0, &data);
        let summary = ImportSummary::new(checksum.to_hex(), MIB);
        cluster.run(async {
            a.send(calls::start_export(&ExportRequest::new(
                EXPORT.into(),
                "db1".into(),
                Some("s".into()),
            )))
            .await?;
            let request = ImportRequest::new(IMPORT.into(), volume::spec("db3", MIB));
            ensure!(
                a.send(calls::start_import(&request)).await? == a.send(calls::start_import(&request)).await?
            );
            ensure!(matches!(
                b.read_chunk(EXPORT, 0, 4096).await,
                Err(Error::NotFound { .. })
            ));
            ensure!(matches!(
                viewer.read_chunk(EXPORT, 0, 4096).await,
                Err(Error::Unauthorized(_))
            ));
            ensure!(matches!(
                b.write_chunk(IMPORT, 0, &data).await,
                Err(Error::NotFound { .. })
            ));
            ensure!(matches!(
                b.send(calls::finish_import(IMPORT, &summary)).await,
                Err(Error::NotFound { .. })
            ));
            b.end_transfer(IMPORT).await?;
            ensure!(matches!(
                a.write_chunk(EXPORT, 0, &data).await,
                Err(Error::Conflict(_))
            ));
            for offset in [512, MIB, u64::MAX - 4095] {
                ensure!(matches!(
                    a.write_chunk(IMPORT, offset, &data).await,
                    Err(Error::Invalid(_))
                ));
            }
            a.write_chunk(IMPORT, 0, &data).await?;
            a.send(calls::finish_import(IMPORT, &summary)).await?;
            ensure!(matches!(
                a.write_chunk(IMPORT, 4096, &data).await,
                Err(Error::Conflict(_))
            ));
            Ok(())
        })?;
        wait::that(wait::LONG, "the end of the import", || {
            let transfer = cluster.run(a.renew_transfer(IMPORT))?;
            Ok(if transfer.state == TransferState::Complete {
                Ok(())
            } else {
                Err(format!("{transfer:?}"))
            })
        })
    })
}
