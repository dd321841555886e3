//! Tests of members that restart at different addresses.

use std::time::Duration;

use stor_raft::{Node, Options};

use crate::pairs::{Cluster, Pairs, WAIT_TIMEOUT, set, value};
use crate::shared_machine::reserve_address;

fn moved(mut options: Options) -> Options {
    options.peer_listen = reserve_address();
    options.peer.peer_address = options.peer_listen.to_string();
    options.peer.api_address.push_str("-moved");
    options
}

/// Waits until every member has recorded the current addresses of all members.
async fn wait_recorded(cluster: &Cluster) {
    let expected: Vec<_> = cluster
        .members
        .values()
        .map(|one| one.options.peer.clone())
        .collect();
    let is_recorded = |node: &Node<Pairs>| {
        node.members()
            .into_iter()
            .map(|one| one.peer)
            .eq(expected.clone())
    };
    let waiting = async {
        while !cluster.members.values().all(|one| is_recorded(&one.node)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let done = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
    done.expect("timed out waiting for the new addresses to be recorded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_change_addresses_one_at_a_time() {
    let mut cluster = Cluster::of(3).await;
    for id in [1, 2, 3, 3] {
        let options = moved(cluster.stop(id).await);
        cluster.write(set(format!("while {id} moves"), "v")).await;
        cluster.start(options).await;
        wait_recorded(&cluster).await;
    }
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_move_at_once_without_losing_committed_writes() {
    let mut cluster = Cluster::of(3).await;
    let lagging = moved(cluster.stop(3).await);
    cluster.write(set("late", "v")).await;
    let others = [moved(cluster.stop(1).await), moved(cluster.stop(2).await)];
    for mut options in others {
        options.seeds = vec![lagging.peer.peer_address.clone()];
        cluster.start(options).await;
    }
    cluster.start(lagging).await;
    wait_recorded(&cluster).await;
    cluster.assert_equal().await;
    assert!(value(cluster.members[&3].node.reader(), "late").await.is_some());

    // The new addresses are recorded, so seeds are no longer needed.
    let all = [
        cluster.stop(1).await,
        cluster.stop(2).await,
        cluster.stop(3).await,
    ];
    for mut options in all {
        options.seeds.clear();
        cluster.start(options).await;
    }
    cluster.write(set("after", "v")).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapped_addresses_and_single_member_move_are_recorded() {
    let mut cluster = Cluster::of(2).await;
    let (mut one, mut other) = (cluster.stop(1).await, cluster.stop(2).await);
    std::mem::swap(&mut one.peer_listen, &mut other.peer_listen);
    std::mem::swap(&mut one.peer.peer_address, &mut other.peer.peer_address);
    cluster.start(one).await;
    cluster.start(other).await;
    wait_recorded(&cluster).await;
    cluster.stop_all().await;

    let mut cluster = Cluster::of(1).await;
    let options = moved(cluster.stop(1).await);
    cluster.start(options).await;
    wait_recorded(&cluster).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_or_empty_directory_cannot_replace_a_member() {
    let mut cluster = Cluster::of(3).await;
    let original = cluster.stop(3).await;
    let mut copy = moved(original.clone());
    copy.dir = cluster.path(4);
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&original.dir, &copy.dir])
        .status();
    assert!(copied.unwrap().success());
    cluster.start(original.clone()).await;
    let mut emptied = moved(original.clone());
    emptied.dir = cluster.path(5);

    let mut elsewhere = Cluster::of(1).await;
    for (options, stop_original) in [(copy, false), (emptied, true)] {
        if stop_original {
            cluster.stop(3).await;
        }
        elsewhere.start(options.clone()).await;
        for id in [1, 2] {
            let accepted = announce(&options, &cluster.members[&id].options.peer.peer_address).await;
            assert!(!accepted, "{}", options.dir.display());
        }
        elsewhere.stop(3).await;
    }
    cluster.start(original).await;
    cluster.write(set("after", "v")).await;
    wait_recorded(&cluster).await;
    cluster.stop_all().await;
    elsewhere.stop_all().await;
}

async fn announce(from: &Options, to: &str) -> bool {
    let connector = stor_pki::Connector::to_any(&from.trust, stor_pki::Role::Controller);
    let endpoint = tonic::transport::Endpoint::from_shared(format!("https://{to}")).unwrap();
    let channel = endpoint.connect_with_connector(connector).await.unwrap();
    let member = stor_proto::peer::Member {
        id: from.peer.id,
        name: from.peer.name.clone(),
        peer_address: from.peer.peer_address.clone(),
        api_address: from.peer.api_address.clone(),
    };
    let mut client = stor_proto::peer::peer_client::PeerClient::new(channel);
    client.announce(member).await.unwrap().into_inner().accepted
}
