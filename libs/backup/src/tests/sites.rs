//! Site files and claims.

use std::fs;

use uuid::Uuid;

use super::harness::{Target, files, flip_byte};
use crate::Repository;
use crate::lineage::Branch;
use crate::site::{Claim, Exchange, Membership, Site};

fn site(cluster: u128, group: &str) -> Site {
    let membership = Membership {
        name: group.to_owned(),
        members: [(Uuid::max(), "db1".to_owned())].into(),
        ..Membership::default()
    };
    Site {
        cluster: Uuid::from_u128(cluster),
        groups: Vec::from_iter((!group.is_empty()).then_some(membership)),
        ..Site::default()
    }
}

async fn exchange(repository: &Repository, own: &Site) -> Vec<Site> {
    let request = Exchange {
        own: own.clone(),
        ..Exchange::default()
    };
    repository.exchange(&request).await.unwrap().others
}

#[tokio::test]
async fn cluster_reads_the_valid_files_of_the_others() {
    let target = Target::new(Some("passphrase")).await;
    let (repository, reader, directory) = (&target.repository, site(9, ""), target.root.join("sites"));
    assert_eq!(exchange(repository, &reader).await, []);
    assert_eq!(files(&directory).first(), None);
    for own in [site(1, "shop"), site(2, "damaged"), site(3, "no\nname")] {
        exchange(repository, &own).await;
    }
    let stored = files(&directory);
    assert!(!String::from_utf8_lossy(&fs::read(&stored[0]).unwrap()).contains("shop"));
    flip_byte(&stored[1], 0);
    assert_eq!(exchange(repository, &reader).await, [site(1, "shop")]);
    assert_eq!(exchange(repository, &site(1, "")).await, []);
    assert_eq!(exchange(repository, &reader).await, [site(1, "")]);
}

/// Lets two clusters claim the same volumes at once.
pub(super) async fn check_claims(repository: &Repository) {
    for generation in 0..20 {
        let branch = Branch {
            generation,
            cluster: Uuid::nil(),
        };
        let claim = |cluster| Claim {
            cluster: Uuid::from_u128(cluster),
            branches: (0..3).map(|volume| (Uuid::from_u128(volume), branch)).collect(),
        };
        let (first, second) = (claim(1), claim(2));
        let (left, right) = tokio::join!(repository.claim(&first), repository.claim(&second));
        let winner = left.unwrap();
        assert_eq!(
            (right.unwrap(), repository.claim(&second).await.unwrap()),
            (winner, winner)
        );
    }
    let request = Exchange {
        own: site(1, "shop"),
        tests_conditions: true,
        ..Exchange::default()
    };
    assert_eq!(
        repository.exchange(&request).await.unwrap().is_exclusive,
        Some(true)
    );
}

#[tokio::test]
async fn one_of_two_simultaneous_claims_gets_all_volumes() {
    check_claims(&Target::new(None).await.repository).await;
}
