//! Step tests of a target on a simulated host. One step is one second.

use TargetState::{Failed, Serving, Starting, Stopping};

use super::*;
use crate::gateway::spec::{DesiredTarget, tests::message};

const START: [&str; 5] = ["probe", "configure", "assign", "listen", "announce"];

#[derive(Default)]
struct FakeHost {
    now: Duration,
    calls: Vec<&'static str>,
    failing: &'static str,
    hanging: bool,
    result: Option<Result>,
}

impl FakeHost {
    fn call(&mut self, name: &'static str) -> Result {
        self.calls.push(name);
        if self.failing == name {
            return Err(TargetError::Job(name.to_owned()));
        }
        Ok(())
    }
}

impl Host for FakeHost {
    fn now(&self) -> Duration {
        self.now
    }

    fn probe(&mut self, _: bool) -> Result {
        self.call("probe")
    }

    fn assign(&mut self) -> Result {
        self.call("assign")
    }

    fn announce(&mut self) -> Result {
        self.call("announce")
    }

    fn withdraw(&mut self) -> Result {
        self.call("withdraw")
    }

    fn start(&mut self, job: &Job) -> Result {
        assert!(self.result.is_none(), "two jobs at once");
        self.result = Some(self.call(match job {
            Job::Configure { .. } => "configure",
            Job::Listen => "listen",
            Job::Disconnect => "disconnect",
            Job::Remove => "remove",
        }));
        Ok(())
    }

    fn poll(&mut self) -> Option<Result> {
        self.result.take_if(|_| !self.hanging)
    }
}

#[derive(Default)]
struct Rig {
    service: Service,
    host: FakeHost,
    wish: Wish,
    /// The engine's lease is no longer renewed.
    cut_off: bool,
    progress: Option<Progress>,
}

impl Rig {
    fn new() -> Self {
        let mut rig = Self::default();
        let spec = DesiredTarget::decode(message()).spec.unwrap();
        rig.wish.export = Some(Export {
            revision: 1,
            spec,
            device: "device".into(),
            size: 1,
        });
        rig
    }

    fn serving() -> Self {
        let mut rig = Self::new();
        assert_eq!(rig.run(3), START);
        assert_eq!(rig.state(), (Serving, 1));
        rig
    }

    fn run(&mut self, steps: u64) -> Vec<&'static str> {
        for _ in 0..steps {
            self.host.now += Duration::from_secs(1);
            if !self.cut_off {
                self.wish.lease = Some(self.host.now);
            }
            self.progress = self.service.advance(&self.wish, &mut self.host);
        }
        std::mem::take(&mut self.host.calls)
    }

    fn state(&self) -> (TargetState, u64) {
        let status = &self.progress.as_ref().unwrap().status;
        (status.state(), status.revision)
    }

    fn is_isolated(&self) -> bool {
        self.progress.as_ref().unwrap().isolated
    }
}

#[test]
fn unplanned_stop_at_any_step_withdraws_the_address_first() {
    for steps in 0..5 {
        let mut rig = Rig::new();
        rig.run(steps);
        rig.wish.stop = true;
        assert_eq!(rig.run(1), ["withdraw", "disconnect"]);
        assert!(!rig.is_isolated());
        assert_eq!(rig.run(1), ["remove"]);
        assert!(rig.is_isolated());
        assert!(rig.run(1).is_empty() && rig.progress.is_none());
    }
}

#[test]
fn planned_stop_closes_the_sessions_while_it_has_the_address() {
    let mut rig = Rig::serving();
    (rig.wish.stop, rig.wish.is_planned, rig.cut_off) = (true, true, true);
    assert_eq!(rig.run(1), ["disconnect"]);
    assert_eq!(rig.run(1), ["withdraw", "remove"]);
    assert!(rig.run(1).is_empty() && rig.progress.is_none());
}

#[test]
fn planned_stop_that_hangs_loses_the_address_with_the_lease_or_a_fence() {
    for (steps, is_planned) in [(MAX_LEASE_AGE.as_secs(), true), (1, false)] {
        let mut rig = Rig::serving();
        (rig.wish.stop, rig.wish.is_planned) = (true, true);
        (rig.cut_off, rig.host.hanging) = (true, true);
        assert_eq!(rig.run(steps), ["disconnect"]);
        rig.wish.is_planned = is_planned;
        assert_eq!(rig.run(1), ["withdraw"]);
    }
}

#[test]
fn nothing_changes_before_an_engine_has_reported_a_lease() {
    let mut rig = Rig::new();
    rig.cut_off = true;
    assert_eq!(rig.run(60).first(), None);
}

#[test]
fn address_follows_the_lease() {
    let mut rig = Rig::serving();
    rig.cut_off = true;
    assert!(!rig.run(MAX_LEASE_AGE.as_secs()).contains(&"announce"));
    assert_eq!(rig.run(10), ["withdraw"]);
    assert_eq!(rig.state(), (Starting, 1));
    rig.cut_off = false;
    assert_eq!(rig.run(1), ["probe", "assign", "announce"]);
    assert_eq!(rig.state(), (Serving, 1));
}

#[test]
fn gateway_that_resumes_at_any_step_only_withdraws() {
    for steps in 1..5 {
        let mut rig = Rig::new();
        rig.run(steps);
        rig.cut_off = true;
        rig.host.now += WITHDRAWAL_LEASE_AGE;
        assert_eq!(rig.run(60), ["withdraw"]);
    }
}

#[test]
fn address_in_use_configures_nothing() {
    let mut rig = Rig::new();
    rig.host.failing = "probe";
    assert_eq!(rig.run(3), ["probe", "withdraw", "probe", "probe"]);
}

#[test]
fn failure_of_any_step_is_reported_until_the_target_serves() {
    for step in START {
        let mut rig = Rig::new();
        rig.host.failing = step;
        let calls = rig.run(12);
        assert!(calls.contains(&"withdraw"), "{step}");
        assert_eq!(
            calls.contains(&"remove"),
            matches!(step, "configure" | "listen"),
            "{step}"
        );
        for _ in 0..30 {
            rig.run(1);
            assert_eq!(rig.state(), (Failed, 1), "{step}");
        }
        rig.host.failing = "";
        rig.run(12);
        assert_eq!(rig.state(), (Serving, 1), "{step}");
    }
}

#[test]
fn change_that_hangs_and_then_fails_once_does_not_interrupt() {
    let mut rig = Rig::serving();
    rig.wish.export.as_mut().unwrap().revision = 2;
    (rig.host.hanging, rig.host.failing) = (true, "configure");
    rig.run(60);
    assert!(rig.run(RENEWAL_INTERVAL.as_secs()).contains(&"assign"));
    assert_eq!(rig.state(), (Serving, 1));
    (rig.host.hanging, rig.host.failing) = (false, "");
    assert!(!rig.run(5).contains(&"withdraw"));
    assert_eq!(rig.state(), (Serving, 2));
}

#[test]
fn sessions_that_cannot_be_closed_are_left_to_time_out() {
    let mut rig = Rig::serving();
    (rig.wish.stop, rig.host.hanging) = (true, true);
    assert_eq!(rig.run(SESSION_TIMEOUT.as_secs()), ["withdraw", "disconnect"]);
    assert!(!rig.is_isolated());
    rig.run(1);
    assert!(rig.is_isolated());
    assert_eq!(rig.state(), (Stopping, 1));
}
