//! Delivery of the controller's messages to the parts of the agent that handle them.

use stor_proto::delta::Mismatch;
use stor_proto::satellite as proto;

use super::error::SessionError;
use super::{Command, Connection, DesiredUpdate, FromController, Session};

impl Session {
    pub(super) async fn handle_message(
        &mut self,
        message: proto::FromController,
        connection: &mut Connection,
    ) -> Result<(), SessionError> {
        match message.kind {
            Some(FromController::Welcome(welcome)) => {
                self.update_controllers(welcome.controllers).await;
                Ok(())
            }
            Some(FromController::Desired(desired)) => {
                connection.revision = Some(desired.revision);
                self.forward_desired(DesiredUpdate::Whole(desired)).await
            }
            Some(FromController::DesiredDelta(delta)) => {
                connection.revision = Some(delta.check(connection.revision.ok_or(Mismatch)?)?.revision);
                self.forward_desired(DesiredUpdate::Delta(delta)).await
            }
            Some(FromController::Reply(response)) => self.handle_response(&response),
            Some(FromController::TrustUpdate(update)) => {
                self.channels.trust_updates.send_replace(Some(update));
                Ok(())
            }
            Some(FromController::RemoveOrphans(remove)) => {
                self.forward_command(Command::Remove(remove)).await
            }
            Some(FromController::FindChangedBlocks(find)) => {
                let command = Command::FindChanges(find, connection.outgoing.clone());
                self.forward_command(command).await
            }
            Some(FromController::ChunkRequest(request)) => {
                self.forward_command(Command::Chunk(request, connection.chunks.sender()))
                    .await
            }
            Some(FromController::ProbeRequest(request)) => {
                self.forward_command(Command::Probe(request, connection.outgoing.clone()))
                    .await
            }
            Some(FromController::ScanRequest(request)) => {
                self.forward_command(Command::Scan(request, connection.outgoing.clone()))
                    .await
            }
            Some(FromController::UsageRequest(request)) => {
                self.forward_command(Command::Usage(request, connection.outgoing.clone()))
                    .await
            }
            Some(FromController::Shares(shares)) => self.forward_command(Command::SetShares(shares)).await,
            Some(FromController::ResyncNow(request)) => {
                self.forward_command(Command::ResyncNow(request)).await
            }
            Some(FromController::CheckRequest(request)) => {
                if let Some(checker) = &self.checker {
                    checker.spawn(request, connection.outgoing.clone());
                }
                Ok(())
            }
            Some(FromController::BackupJobs(jobs)) => {
                self.forward_command(Command::SetBackupJobs(jobs)).await
            }
            Some(FromController::RemoteRequest(request)) => {
                crate::backup::request::spawn(request, connection.outgoing.clone());
                Ok(())
            }
            // An unknown message from a newer release.
            None => Ok(()),
        }
    }

    async fn forward_desired(&self, update: DesiredUpdate) -> Result<(), SessionError> {
        let sent = self.channels.desired.send(update).await;
        sent.map_err(|_| SessionError::AgentShutdown)
    }

    async fn forward_command(&self, command: Command) -> Result<(), SessionError> {
        self.channels
            .commands
            .send(command)
            .await
            .map_err(|_| SessionError::AgentShutdown)
    }
}
