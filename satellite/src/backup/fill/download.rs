//! A fill's use of its source: it keeps that open, downloads from it, and notes why that fails.

use std::sync::Arc;
use std::time::Duration;

use stor_backup::HOLD_REFRESH_INTERVAL;
use stor_replication::bitmap::runs;
use stor_replication::range::ByteRange;
use stor_replication::replica::Content;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::filler::Filler;
use super::source::{Piece, SourceError};
use super::state::State;
use crate::backup::outcome::EXPLAIN_AFTER;

/// The delay before a source is opened again that could not be.
const REOPEN_DELAY: Duration = Duration::from_secs(2);

impl Filler {
    /// Opens the source, and does so again with new settings and to renew the hold.
    pub(super) async fn keep_source(&self) -> ! {
        let (mut plans, mut last) = (self.plan.subscribe(), None);
        loop {
            let settings = plans.borrow().settings.clone();
            let is_same = last.replace(settings.clone()).as_ref() == Some(&settings);
            let attempt = async {
                let opened = self
                    .watched(Box::pin(self.origin.open(
                        &settings,
                        &self.remote.throttle,
                        &self.progress,
                    )))
                    .await;
                let delay = if opened.is_ok() {
                    HOLD_REFRESH_INTERVAL
                } else {
                    REOPEN_DELAY
                };
                if let Ok(source) = &opened {
                    self.update(|state| (state.data_ranges, state.has_opened) = (source.data_ranges(), true));
                }
                // A source that is open may work on, although its hold could not be renewed.
                if opened.is_ok() || !is_same || !matches!(*self.source.borrow(), Some(Ok(_))) {
                    self.source.send_replace(Some(opened.map(Arc::new)));
                }
                sleep(delay).await;
            };
            tokio::select! {
                () = attempt => {}
                () = async { drop(plans.wait_for(|plan| plan.settings != settings).await) } => {}
            }
        }
    }

    /// Runs an operation on the source, and records how it ends or that it hangs.
    async fn watched<T>(
        &self,
        operation: impl Future<Output = Result<T, SourceError>>,
    ) -> Result<T, SourceError> {
        let mut operation = std::pin::pin!(operation);
        loop {
            let activity = self.progress.activity();
            match timeout(EXPLAIN_AFTER, &mut operation).await {
                Ok(result) => {
                    self.update(|state| state.source_error = result.as_ref().err().cloned());
                    return result;
                }
                Err(_) if self.progress.activity() == activity => {
                    let mut hang =
                        SourceError::from("waiting for the source, which does not respond".to_owned());
                    hang.error.is_temporary = true;
                    self.update(|state| state.source_error = Some(hang));
                }
                Err(_) => {}
            }
        }
    }

    /// Finds what the first damage means for other backups. The leader learns of both together.
    pub(super) async fn examine_damage(&self) -> ! {
        self.until(|state| state.damage_at()).await;
        let settings = self.plan.borrow().settings.clone();
        let findings = timeout(EXPLAIN_AFTER, self.origin.findings(&settings, &self.progress)).await;
        self.update(|state| state.findings = Some(findings.ok().and_then(Result::ok).unwrap_or_default()));
        std::future::pending().await
    }

    /// Gets blocks from this node's log or its source. Dropping the future stops no download.
    pub(super) async fn download(&self, blocks: &[u64], is_background: bool) -> Result<Vec<Piece>, String> {
        let is_free = |state: &State| blocks.iter().all(|block| !state.downloading.get(*block));
        let (mut found, rest) = self
            .until(|state| {
                let (found, rest) = is_free(state).then(|| state.log.find(blocks))?;
                for block in &rest {
                    state.downloading.set(*block);
                }
                Some((found, rest))
            })
            .await;
        if !rest.is_empty() {
            let (sender, downloaded) = oneshot::channel();
            self.spawn(async move |this| drop(sender.send(this.read_source(rest, is_background).await)));
            found.extend(downloaded.await.map_err(|_| "the job has ended")??);
        }
        Ok(found)
    }

    async fn read_source(&self, blocks: Vec<u64>, is_background: bool) -> Result<Vec<Piece>, String> {
        let mut sources = self.source.subscribe();
        let source = sources
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|source| source.clone());
        let read = match source {
            Some(Ok(source)) => tokio::select! {
                read = self.watched(source.read(&blocks)) => read,
                _ = sources.changed() => Err("the source has been opened again".to_owned().into()),
            },
            Some(Err(error)) => Err(error),
            None => Err("the job has ended".to_owned().into()),
        };
        let read = read.or_else(|error| {
            let bytes = |run| ByteRange::of_blocks(run, self.origin.identity().size);
            let lost = |run| Piece {
                range: bytes(run),
                content: Content::Unobtainable,
            };
            if error.is_gone {
                Ok(runs(blocks.iter().copied()).into_iter().map(lost).collect())
            } else {
                Err(error.error.message)
            }
        });
        self.update(|state| {
            state
                .log
                .append(read.as_deref().unwrap_or_default(), Instant::now());
            for block in &blocks {
                state.downloading.clear(*block);
            }
        });
        read.inspect(|pieces| self.store(pieces, is_background))
    }
}
