//! The openraft network layer: outgoing RPCs to other members.

pub(super) mod address_book;
pub(super) mod channel;
pub(super) mod contacts;
pub(super) mod peer_probe;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stor_host::lock;
use stor_proto::peer as proto;
use stor_proto::peer::peer_client::PeerClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::PeerInfo;
use crate::log::disk_watch::DiskWatch;
use crate::network::address_book::AddressBook;
use crate::network::channel::{Channels, is_unreachable};
use crate::network::contacts::Contacts;
use crate::peer::MemberRecord;
use crate::snapshot::transfer;
use crate::snapshot_file::SnapshotFile;
use crate::type_config::{LogId, Snapshot, TypeConfig, Vote};

type RpcError = RPCError<TypeConfig>;

/// Minimum timeout for an append or a heartbeat. openraft suggests less than one heartbeat interval. A follower's
/// disk that is busy for longer would then make the leader resend the same entries repeatedly, and a link with a
/// longer queue would cost it its lease.
const MIN_APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The last entry that each member has acknowledged, with the leader's vote at that time, by member id.
type Acknowledged = Arc<Mutex<BTreeMap<u64, (Vote, LogId)>>>;

/// The factory for RPC clients.
#[derive(Debug)]
pub(crate) struct Network {
    from: u64,
    addresses: AddressBook,
    channels: Channels,
    contacts: Contacts,
    disk: DiskWatch,
    acknowledged: Acknowledged,
}

impl Network {
    pub(crate) fn new(
        from: u64,
        addresses: AddressBook,
        channels: Channels,
        contacts: Contacts,
        disk: DiskWatch,
    ) -> Self {
        Self {
            from,
            addresses,
            channels,
            contacts,
            disk,
            acknowledged: Acknowledged::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, node: &MemberRecord) -> MemberClient {
        MemberClient {
            from: self.from,
            to: proto::Addressee {
                id: target,
                incarnation: node.incarnation.clone(),
            },
            peer: node.peer.clone(),
            addresses: self.addresses.clone(),
            channels: self.channels.clone(),
            contacts: self.contacts.clone(),
            disk: self.disk.clone(),
            acknowledged: Arc::clone(&self.acknowledged),
        }
    }
}

/// The RPC client for one member.
#[derive(Debug)]
pub(crate) struct MemberClient {
    from: u64,
    to: proto::Addressee,
    peer: PeerInfo,
    addresses: AddressBook,
    channels: Channels,
    contacts: Contacts,
    disk: DiskWatch,
    acknowledged: Acknowledged,
}

/// A member's log no longer contains entries that the member acknowledged, for example because its directory
/// was restored from an old copy.
#[derive(Debug, thiserror::Error)]
#[error(
    "controller {id} has lost log entry {index}, which it had acknowledged; remove it, then join it again \
     with an empty directory and a new id"
)]
struct LostEntries {
    id: u64,
    index: u64,
}

impl MemberClient {
    fn client(&self) -> Result<PeerClient<Channel>, Unreachable<TypeConfig>> {
        self.disk.check().map_err(|error| Unreachable::new(&error))?;
        self.channels
            .client(&self.addresses.current(&self.peer).peer_address)
            .map_err(|error| Unreachable::new(&error))
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout {
            action,
            id: self.from,
            target: self.to.id,
            timeout,
        }
    }

    /// Fails if the member has lost entries that it acknowledged, because openraft would keep counting them
    /// towards a majority. Acknowledgements to earlier leaders are not checked, since those entries may have
    /// been legitimately overwritten.
    fn check_progress(
        &self,
        vote: Vote,
        previous: Option<LogId>,
        reply: &AppendResult<TypeConfig>,
    ) -> Result<(), LostEntries> {
        let id = self.to.id;
        let mut all = lock(&self.acknowledged);
        let known = all
            .get(&id)
            .filter(|(to, _)| *to == vote)
            .map(|(_, entry)| *entry);
        if matches!(reply, Err(AppendError::Conflict { .. })) {
            // No entry precedes the first one, so a conflict there is impossible. openraft relies on this.
            let index = previous.map_or(0, |previous| previous.index);
            if previous.is_none() || known.is_some_and(|known| index <= known.index) {
                let error = LostEntries { id, index };
                tracing::error!(%error, "excluding a controller that has lost log entries");
                return Err(error);
            }
        }
        let reached = reply.as_ref().ok().copied().flatten();
        if let Some(reached) = reached.max(known) {
            all.insert(id, (vote, reached));
        }
        Ok(())
    }

    async fn call<Q: Serialize, R: DeserializeOwned>(
        &self,
        method: &str,
        action: RPCTypes,
        request: &Q,
        option: &RPCOption,
    ) -> Result<R, RpcError> {
        let body = serde_json::to_vec(request).map_err(|error| NetworkError::new(&error))?;
        let call = proto::RaftCall {
            method: method.to_owned(),
            body,
            to: Some(self.to.clone()),
        };
        let mut client = self.client()?;
        let reply = tokio::time::timeout(option.soft_ttl(), client.raft(call))
            .await
            .map_err(|_| self.timeout(action, option.soft_ttl()))?
            .map_err(|status| to_rpc_error(&status))?;
        self.contacts.record(self.to.id);
        Ok(serde_json::from_slice(&reply.into_inner().body).map_err(|error| NetworkError::new(&error))?)
    }
}

/// Reports a failed RPC as `Unreachable`. openraft backs off from an unreachable member, but retries
/// immediately after other errors.
fn to_rpc_error(status: &Status) -> RpcError {
    let error = Unreachable::from_string(describe(status));
    if !is_unreachable(status) {
        tracing::debug!(%status, "member rejected an RPC");
    }
    RPCError::Unreachable(error)
}

fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let (vote, previous) = (rpc.vote, rpc.prev_log_id);
        let last = rpc.last_log_id();
        let timeout = option.soft_ttl().max(MIN_APPEND_TIMEOUT);
        let request =
            crate::wire::encode_append(self.to.clone(), rpc).map_err(|error| NetworkError::new(&error))?;
        let mut client = self.client()?;
        let reply = tokio::time::timeout(timeout, client.append(request))
            .await
            .map_err(|_| self.timeout(RPCTypes::AppendEntries, timeout))?
            .map_err(|status| to_rpc_error(&status))?;
        self.contacts.record(self.to.id);
        let reply = crate::wire::decode_append_reply(reply.into_inner(), previous, last)
            .map_err(|error| NetworkError::new(&error))?;
        self.check_progress(vote, previous, &reply)
            .map_err(|error| Unreachable::new(&error))?;
        Ok(reply)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.call("vote", RPCTypes::Vote, &rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.call("pre_vote", RPCTypes::Vote, &rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let client = self.client()?;
        let sending = transfer::send(client, self.to.clone(), vote, snapshot);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            result = tokio::time::timeout(transfer::SNAPSHOT_TIMEOUT, sending) => match result {
                Ok(Ok(vote)) => Ok(SnapshotResponse::new(vote)),
                Ok(Err(error)) => {
                    tracing::warn!(member = %self.addresses.current(&self.peer), %error, "cannot send a snapshot");
                    Err(Unreachable::new(&error).into())
                }
                Err(_) => Err(self.timeout(RPCTypes::InstallSnapshot, transfer::SNAPSHOT_TIMEOUT).into()),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        self.call("transfer_leader", RPCTypes::TransferLeader, &req, &option)
            .await
    }
}
