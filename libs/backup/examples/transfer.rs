//! Backs up or restores one image file, for `bench/backup`.
//!
//! Usage: `transfer backup|restore SETTINGS.json IMAGE`

use std::fs::{self, File};
use std::sync::Arc;

use anyhow::bail;
use stor_backup::{BackupName, Description, FileSink, FileSource, Patience, Repository};
use uuid::Uuid;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, action, settings, image] = arguments.as_slice() else {
        bail!("usage: transfer backup|restore SETTINGS.json IMAGE");
    };
    let settings = serde_json::from_slice(&fs::read(settings)?)?;
    let backup = BackupName {
        volume: "image".to_owned(),
        name: "first".to_owned(),
        tenant: None,
    };
    match action.as_str() {
        "backup" => {
            let file = File::open(image)?;
            let description = Description {
                backup,
                volume_id: Uuid::now_v7(),
                snapshot_id: Uuid::now_v7(),
                size_bytes: file.metadata()?.len(),
                ..Description::default()
            };
            let repository = Repository::create(&settings, Patience::Background).await?;
            repository
                .backup(&description, Arc::new(FileSource::new(file)?), &Arc::default())
                .await?;
        }
        "restore" => {
            let repository = Repository::open(&settings, Patience::Background).await?;
            let record = repository.record(&backup).await?;
            let file = File::create_new(image)?;
            file.set_len(record.description.size_bytes)?;
            repository
                .restore(
                    &record,
                    Uuid::new_v4(),
                    Arc::new(FileSink::new(file)),
                    &Arc::default(),
                )
                .await?;
        }
        _ => bail!("unknown action {action:?}; use backup or restore"),
    }
    Ok(())
}
