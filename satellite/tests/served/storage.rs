//! Test fixtures: a served replica and a fake engine that connects to it.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_attach_token::{Claims, Keyring, Scope, Seconds, Signer, TrustedKey};
use stor_pki::{CertificateAuthority, Credentials, DataStream, Identity, Trust};
use stor_replication::ids::{CacheId, ConfigSeq, Epoch, Lineage, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::payloads::{Info, Roster};
use stor_replication::wire::{Framed, HEADER, Header, Kind, Status, crc32c, flags};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::{ReplicaState, Server};
use stor_satellite_storage::pool::replica::ReplicaSpec;
use stor_satellite_storage::pool::store::ReplicaStore;
pub(crate) use stor_test_support::wait::wait_for;
use uuid::Uuid;

pub(crate) const SIZE: u64 = 16 << 20;
pub(crate) const REPLICA: ReplicaId = ReplicaId(1);
pub(crate) const BLOCK: u32 = 4096;

/// A replica server with one replica.
pub(crate) struct Storage {
    pub(crate) server: Server,
    pub(crate) spec: ReplicaSpec,
    signer: Signer,
    /// The TLS identity of the engine's node.
    trust: Trust,
}

impl Storage {
    pub(crate) fn new(dir: &Path) -> Self {
        let spec = ReplicaSpec {
            volume: VolumeId(Uuid::new_v4()),
            replica: REPLICA,
            store: ReplicaStore::directory(dir.to_owned()),
            data: dir.join("r1.data"),
            meta: dir.join("r1.meta"),
            size: SIZE,
            lineage: Lineage(Uuid::new_v4()),
            create: Some(true),
            cache: CacheId(Uuid::new_v4()),
            source: None,
            relative: None,
            downloaded: false,
            fills_from: None,
            format: None,
            checksums: None,
            snapshots: std::collections::BTreeSet::new(),
        };
        let ca = CertificateAuthority::generate().unwrap();
        let trust = |node| {
            let credentials = Credentials::issue(&ca, &Identity::node(node), &[]);
            Trust::new(credentials.unwrap()).unwrap()
        };
        let peers = Peers::default();
        peers.set_trust(trust("s1"));
        let server = Server::start("127.0.0.1:0".parse().unwrap(), peers)
            .unwrap()
            .with_data_threads(Some(4));
        let signer = Signer::generate().unwrap().0;
        server.trust(Keyring::new(vec![TrustedKey {
            key: signer.public(),
            retired: false,
        }]));
        let storage = Self {
            server,
            spec,
            signer,
            trust: trust("k1"),
        };
        storage.serve();
        storage
    }

    pub(crate) fn serve(&self) {
        self.server.set(vec![self.spec.clone()]);
        wait_for("the replica to be ready", || {
            let report = self.server.report();
            let state = report.first().map(|replica| replica.state.clone());
            assert!(!matches!(state, Some(ReplicaState::Failed(_))), "{state:?}");
            (state == Some(ReplicaState::Ready)).then_some(())
        });
    }

    pub(crate) fn close(&self) {
        self.server.set(Vec::new());
        wait_for("the replica to be closed", || {
            self.server.report().is_empty().then_some(())
        });
    }

    pub(crate) fn pre_sync_path(&self) -> PathBuf {
        self.spec.data.with_added_extension("pre-sync")
    }

    pub(crate) fn engine(&self, epoch: u64, flags: u16) -> Engine {
        let stream = TcpStream::connect(self.server.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut engine = Engine {
            stream: DataStream::new(&self.trust, "s1", false, stream).unwrap(),
            volume: self.spec.volume,
            view: View {
                epoch: Epoch(epoch),
                config: ConfigSeq(0),
            },
            op: 0,
            info: None,
            offset: 0,
        };
        let issued = Seconds::now();
        let token = self.signer.sign(&Claims {
            scope: Scope::Open,
            volume: self.spec.volume,
            epoch: Epoch(epoch),
            node: "k1".to_owned(),
            read_only: false,
            issued,
            expires: issued.after(Duration::from_mins(10)),
        });
        let (status, response) = engine.request(Kind::Open, flags, (0, 0), token.bytes());
        assert_eq!(status, Status::Ok);
        engine.info = Info::decode(&response);
        engine
    }
}

/// A fake engine that speaks the replication protocol to one replica.
pub(crate) struct Engine {
    stream: DataStream,
    volume: VolumeId,
    view: View,
    op: u64,
    /// The replica's response to `Open`.
    pub(crate) info: Option<Info>,
    /// The `offset` of the last response.
    pub(crate) offset: u64,
}

impl Engine {
    pub(crate) fn request(
        &mut self,
        kind: Kind,
        flags: u16,
        (offset, length): (u64, u32),
        payload: &[u8],
    ) -> (Status, Vec<u8>) {
        self.op += 1;
        let header = Header {
            kind,
            flags,
            volume: self.volume,
            replica: REPLICA,
            view: self.view,
            op: OpId(self.op),
            offset,
            length,
            status: Status::Ok,
        };
        let header_bytes = header.encode(u32::try_from(payload.len()).unwrap(), crc32c(payload));
        self.stream.write_all(&header_bytes).unwrap();
        self.stream.write_all(payload).unwrap();
        let mut header_bytes = [0; HEADER];
        self.stream.read_exact(&mut header_bytes).unwrap();
        let framed = Framed::try_from(&header_bytes).unwrap();
        assert_eq!(framed.header.op, header.op);
        self.offset = framed.header.offset;
        let mut payload = vec![0; framed.payload as usize];
        self.stream.read_exact(&mut payload).unwrap();
        (framed.header.status, payload)
    }

    /// Stores a view in which this replica is the only in-sync replica.
    pub(crate) fn join_in_sync_set(&mut self) {
        let roster = Roster {
            in_sync: vec![REPLICA],
            absent: Vec::new(),
        };
        let flags = flags::IN_SYNC | flags::AUTHORITATIVE;
        assert_eq!(
            self.request(Kind::StoreView, flags, (0, 0), &roster.encode()).0,
            Status::Ok
        );
    }

    pub(crate) fn start_resync(&mut self) {
        let roster = Roster::default().encode();
        assert_eq!(self.request(Kind::StoreView, 0, (0, 0), &roster).0, Status::Ok);
    }

    pub(crate) fn write(&mut self, content: u8) {
        let payload = vec![content; BLOCK as usize];
        assert_eq!(self.request(Kind::Write, 0, (0, BLOCK), &payload).0, Status::Ok);
        assert_eq!(self.request(Kind::Flush, 0, (0, 0), &[]).0, Status::Ok);
    }
}
