//! Connections of those who have not shown who they are.
//!
//! Anybody who reaches the port can open one. So there are only so many, and when another one comes, one gives way that is
//! from where most are from: whoever fills the place is in his own way, and nobody else's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// What one party has for itself at least: an address, or the 64 bits of one that its provider gives it.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip @ IpAddr::V4(_) => ip,
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Crowd {
    most: usize,
    inside: Arc<Mutex<Inside>>,
}

#[derive(Debug, Default)]
struct Inside {
    next: u64,
    /// Their numbers rise: the first is the oldest.
    guests: BTreeMap<u64, (Option<IpAddr>, CancellationToken)>,
}

/// A place among them, given back when it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    crowd: Crowd,
    number: u64,
    /// Somebody else has it.
    pub(crate) lost: CancellationToken,
}

impl Crowd {
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            inside: Arc::default(),
        }
    }

    /// There is always one.
    pub(crate) fn enter(&self, from: Option<IpAddr>) -> Place {
        let mut inside = self.lock();
        if inside.guests.len() >= self.most
            && let Some(number) = inside.least_welcome()
            && let Some((_, lost)) = inside.guests.remove(&number)
        {
            lost.cancel();
        }
        let (number, lost) = (inside.next, CancellationToken::new());
        inside.next += 1;
        inside.guests.insert(number, (from.map(network), lost.clone()));
        Place {
            crowd: self.clone(),
            number,
            lost,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inside {
    /// The oldest of those from where most are from.
    fn least_welcome(&self) -> Option<u64> {
        let mut crowds: HashMap<Option<IpAddr>, usize> = HashMap::new();
        for (from, _) in self.guests.values() {
            *crowds.entry(*from).or_default() += 1;
        }
        let guests = self.guests.iter();
        let least = guests.max_by_key(|(number, (from, _))| (crowds.get(from).copied(), Reverse(**number)));
        least.map(|(number, _)| *number)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.crowd.lock().guests.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_in_numbers_is_in_his_own_way() {
        let crowd = Crowd::new(4);
        let enter = |from: &str| crowd.enter(Some(from.parse().unwrap()));
        let alone = enter("10.0.0.1");
        let mut many: Vec<Place> = (1..=3).map(|n| enter(&format!("2001:db8::{n}"))).collect();
        for n in 0..9 {
            many.push(enter("2001:db8::9"));
            assert!(many[n].lost.is_cancelled() && !many[n + 1].lost.is_cancelled());
        }
        assert!(!alone.lost.is_cancelled());
        drop(many);
        assert_eq!(crowd.lock().guests.len(), 1);
    }
}
