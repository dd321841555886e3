//! The exchange between the nodes of a fill. Each reads the logs of the others, and asks the first one for the blocks that
//! its requests wait for. A node answers only from its own log and source, so no request travels in a circle.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use stor_host::lock;
use stor_proto::satellite::{FillContent, FillNode, FillPiece, FillRequest, FillResponse};
use stor_replication::ids::{OpId, ReplicaId, View};
use stor_replication::range::{BLOCK, ByteRange};
use stor_replication::replica::Content;
use stor_replication::wire::{Header, Kind, Status};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::Reply;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::filler::Filler;
use super::log::PEER_TIMEOUT;
use super::source::{Piece, SPAN_BLOCKS};
use super::state::State;
use crate::data_client::DataClient;

/// The most blocks in one request, which is 16 MiB.
pub(super) const MAX_BLOCKS: usize = 256;
/// A node answers after this time even if it has nothing, which shows that it is alive.
const ANSWER_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a node's log is read again after a failure, at first and once the node counts as silent.
const REDIAL_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// A log is not read on while the replica is writing this many blocks of data.
const MAX_STORING_BLOCKS: u64 = 128;

/// The connections to the other nodes.
#[derive(Debug)]
pub(super) struct Links {
    peers: Peers,
    /// The idle ones, by node.
    idle: Mutex<BTreeMap<String, Vec<DataClient>>>,
    /// Identifies this node's log, whose positions start again with the job.
    log: u64,
}

impl Links {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            idle: Mutex::default(),
            log: Uuid::new_v4().as_u64_pair().1,
        }
    }
}

impl Filler {
    /// Gets blocks that are marked as wanted, and waits until the replica has them. Returns `None` if no node can supply
    /// them now, or the replica does not take them.
    pub(super) async fn obtain(self: &Arc<Self>, blocks: &[u64], is_background: bool) -> Option<Vec<Piece>> {
        let (mut nodes, mut obtained) = (self.plan.borrow().nodes.clone(), None);
        let has_failed = |node: &Option<FillNode>| match node {
            Some(node) => self
                .state()
                .peers
                .get(&node.name)
                .and_then(|peer| peer.failed_at)
                .is_some_and(|at| at.elapsed() < PEER_TIMEOUT),
            None => self.state().source_error.is_some(),
        };
        // A node that sweeps is the one that downloads.
        nodes.sort_by_cached_key(|node| (has_failed(node), is_background && node.is_some()));
        for node in nodes {
            obtained = self.obtain_from(node.as_ref(), blocks, is_background).await;
            if let Some(pieces) = &obtained {
                self.store(pieces, is_background);
                break;
            }
            if let Some(peer) = node.and_then(|node| self.state().peers.get(&node.name).map(|_| node.name)) {
                self.state()
                    .peers
                    .entry(peer)
                    .and_modify(|peer| peer.failed_at = Some(Instant::now()));
            }
        }
        self.until(|state| {
            blocks
                .iter()
                .all(|block| !state.storing.get(*block))
                .then_some(())
        })
        .await;
        self.update(|state| {
            for block in blocks {
                state.wanted.clear(*block);
            }
            obtained.filter(|_| state.store_error.is_none() && state.missing.is_some())
        })
    }

    async fn obtain_from(
        self: &Arc<Self>,
        node: Option<&FillNode>,
        blocks: &[u64],
        is_background: bool,
    ) -> Option<Vec<Piece>> {
        let request = FillRequest {
            blocks: blocks.to_vec(),
            is_background,
            ..FillRequest::default()
        };
        loop {
            let response = match node {
                Some(node) => self.ask(node, &request).await?,
                None => self.supply(&request).await,
            };
            if !response.error.is_empty() {
                return None;
            }
            if !response.pieces.is_empty() {
                return self.decode(response.pieces);
            }
        }
    }

    async fn ask(self: &Arc<Self>, node: &FillNode, request: &FillRequest) -> Option<FillResponse> {
        let (this, node, payload) = (Arc::clone(self), node.clone(), request.encode_to_vec());
        let header = Header {
            kind: Kind::Fill,
            flags: 0,
            volume: self.key.0,
            replica: ReplicaId(0),
            view: View::default(),
            op: OpId(1),
            offset: 0,
            length: 0,
            status: Status::Ok,
        };
        let exchange = tokio::task::spawn_blocking(move || {
            let Links { peers, idle, .. } = &this.links;
            let open = lock(idle).get_mut(&node.name).and_then(Vec::pop);
            let mut client = open
                .or_else(|| DataClient::connect(peers, (&node.name, &node.address), RESPONSE_TIMEOUT).ok())?;
            let answer = client
                .exchange(&header, &payload)
                .ok()
                .filter(|(answer, _)| *answer == header.reply(Status::Ok));
            let mut idle = lock(idle);
            let own = idle.entry(node.name).or_default();
            match answer {
                Some(_) => own.push(client),
                // The other connections are probably as dead.
                None => own.clear(),
            }
            drop(idle);
            FillResponse::decode(Bytes::from(answer?.1)).ok()
        });
        exchange.await.ok()?
    }

    /// Returns `None` if a piece does not fit the source.
    fn decode(&self, pieces: Vec<FillPiece>) -> Option<Vec<Piece>> {
        let size = self.origin.identity().size;
        let decode = |piece: FillPiece| {
            let range =
                Some(ByteRange::new(piece.offset, piece.length)).filter(|range| range.lies_in(size))?;
            let content = match FillContent::try_from(piece.content).ok()? {
                FillContent::Data => {
                    Content::Data(Some(piece.data).filter(|data| data.len() as u64 == range.len)?)
                }
                FillContent::Hole => Content::Hole,
                FillContent::Damaged => Content::Damaged,
                FillContent::Unobtainable => Content::Unobtainable,
            };
            (ByteRange::of_blocks(range.units(BLOCK), size) == range).then_some(Piece { range, content })
        };
        pieces.into_iter().map(decode).collect()
    }

    pub(super) async fn follow_peers(self: &Arc<Self>) -> ! {
        let (mut plans, mut tasks, mut followed) = (self.plan.subscribe(), JoinSet::new(), Vec::new());
        loop {
            let nodes = plans.borrow_and_update().nodes.clone();
            // A task keeps its position in a log when the list changes.
            followed.retain(|(node, task): &(FillNode, tokio::task::AbortHandle)| {
                let stays = nodes.iter().flatten().any(|other| other == node);
                if !stays {
                    task.abort();
                }
                stays
            });
            while tasks.try_join_next().is_some() {}
            for node in nodes.into_iter().flatten() {
                if followed.iter().all(|(other, _)| *other != node) {
                    followed.push((node.clone(), tasks.spawn(Arc::clone(self).follow(node))));
                }
            }
            drop(plans.changed().await);
        }
    }

    /// Gives the replica all that `node` downloads.
    async fn follow(self: Arc<Self>, node: FillNode) {
        let (mut request, mut heard) = (FillRequest::default(), Instant::now());
        loop {
            self.until(|state| {
                (state.missing.is_some() && state.storing.count() < MAX_STORING_BLOCKS).then_some(())
            })
            .await;
            let Some(response) = self.ask(&node, &request).await else {
                sleep(if heard.elapsed() < PEER_TIMEOUT {
                    REDIAL_DELAYS.0
                } else {
                    REDIAL_DELAYS.1
                })
                .await;
                continue;
            };
            (request.log, request.position, heard) = (response.log, response.position, Instant::now());
            self.store(&self.decode(response.pieces).unwrap_or_default(), true);
            self.update(|state| {
                state
                    .peers
                    .entry(node.name.clone())
                    .and_modify(|peer| peer.is_sweeping = (response.is_sweeping, heard));
            });
        }
    }

    pub(super) fn answer_peer(&self, node: &str, request: &[u8], reply: Reply<Vec<u8>>) {
        let is_valid = |request: &FillRequest| {
            let (blocks, end) = (&request.blocks, self.origin.identity().blocks());
            let is_one_span =
                blocks.is_sorted_by(|one, next| one < next && one / SPAN_BLOCKS == next / SPAN_BLOCKS);
            is_one_span && blocks.len() <= MAX_BLOCKS && blocks.last().is_none_or(|last| *last < end)
        };
        // Only the job's nodes may read the data.
        let is_member = self.state().peers.contains_key(node);
        let Some(request) = FillRequest::decode(request)
            .ok()
            .filter(|request| is_member && is_valid(request))
        else {
            return;
        };
        let node = node.to_owned();
        self.spawn(async move |this| {
            let response = if request.blocks.is_empty() {
                this.read_log(&node, &request).await
            } else {
                this.supply(&request).await
            };
            reply.send(response.encode_to_vec());
        });
    }

    async fn supply(&self, request: &FillRequest) -> FillResponse {
        if !request.is_background {
            self.state().note_demand(&request.blocks);
        }
        let mut response = FillResponse::default();
        match timeout(
            ANSWER_INTERVAL,
            self.download(&request.blocks, request.is_background),
        )
        .await
        {
            Ok(Ok(pieces)) => response.pieces = pieces.into_iter().map(encode).collect(),
            Ok(Err(error)) => response.error = error,
            Err(_) => {
                response.error = self
                    .state()
                    .source_error
                    .as_ref()
                    .map_or_default(|source| source.error.message.clone());
            }
        }
        response
    }

    async fn read_log(&self, node: &str, request: &FillRequest) -> FillResponse {
        let from = if request.log == self.links.log {
            request.position
        } else {
            0
        };
        let read = |state: &mut State| {
            let (pieces, position, has_more) = state.log.read(node, from, Instant::now());
            let will_sweep = state.missing.as_ref().map_or_else(
                || self.plan.borrow().is_new,
                |missing| missing.count() > state.unobtainable.count(),
            );
            let is_sweeping =
                has_more || will_sweep && state.source_error.is_none() && state.store_error.is_none();
            let pieces = pieces.into_iter().map(encode).collect();
            FillResponse {
                pieces,
                log: self.links.log,
                position,
                is_sweeping,
                error: String::new(),
            }
        };
        // The sweep may be waiting for this reader.
        let first = self.update(read);
        let has_news = |state: &mut State| {
            Some(read(state)).filter(|next| !next.pieces.is_empty() || next.is_sweeping != first.is_sweeping)
        };
        timeout(ANSWER_INTERVAL, self.until(has_news))
            .await
            .unwrap_or(first)
    }
}

fn encode(Piece { range, content }: Piece) -> FillPiece {
    let (content, data) = match content {
        Content::Data(data) => (FillContent::Data, data),
        Content::Hole => (FillContent::Hole, Bytes::new()),
        Content::Damaged => (FillContent::Damaged, Bytes::new()),
        Content::Unobtainable => (FillContent::Unobtainable, Bytes::new()),
    };
    FillPiece {
        offset: range.offset,
        length: range.len,
        content: content.into(),
        data,
    }
}
