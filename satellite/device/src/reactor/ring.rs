//! Setup of an io_uring: uses the newest flags that the kernel supports, and checks for the required
//! features.

use std::io;

use io_uring::{IoUring, Probe, opcode};

use super::ReactorError;

/// Size of the submission queue. More operations than this take several submissions.
const SUBMISSION_QUEUE_SIZE: u32 = 256;
/// Size of the completion queue. The kernel keeps further completions in an overflow list.
const COMPLETION_QUEUE_SIZE: u32 = 4096;

/// The sets of ring setup flags that different kernel versions support, newest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Generation {
    /// Linux 6.1 and later: completion work is deferred until the reactor waits.
    Deferring,
    /// Linux 5.19 and later: completions do not interrupt the reactor's thread.
    Cooperative,
    Plain,
}

pub(super) const GENERATIONS: [Generation; 3] =
    [Generation::Deferring, Generation::Cooperative, Generation::Plain];

impl Generation {
    pub(super) fn set_up(self) -> io::Result<IoUring> {
        let mut builder = IoUring::builder();
        // Keep the ring's mappings out of child processes, because User-mode Linux 6.12 miscounts pages
        // shared with a child.
        builder.setup_cqsize(COMPLETION_QUEUE_SIZE).dontfork();
        if self != Self::Plain {
            builder
                .setup_submit_all()
                .setup_coop_taskrun()
                .setup_taskrun_flag();
        }
        if self == Self::Deferring {
            builder.setup_single_issuer().setup_defer_taskrun();
        }
        builder.build(SUBMISSION_QUEUE_SIZE)
    }
}

/// Fails if the ring lacks a required feature or operation.
pub(super) fn check(ring: &IoUring) -> Result<(), ReactorError> {
    let features = ring.params();
    for (supported, feature) in [
        (features.is_feature_nodrop(), "IORING_FEAT_NODROP"),
        (features.is_feature_submit_stable(), "IORING_FEAT_SUBMIT_STABLE"),
        (features.is_feature_fast_poll(), "IORING_FEAT_FAST_POLL"),
        (features.is_feature_ext_arg(), "IORING_FEAT_EXT_ARG"),
    ] {
        if !supported {
            return Err(ReactorError::MissingRingFeature(feature));
        }
    }
    let mut probe = Probe::new();
    ring.submitter()
        .register_probe(&mut probe)
        .map_err(ReactorError::SetUpRing)?;
    for (code, feature) in [
        (opcode::Accept::CODE, "accept"),
        (opcode::Connect::CODE, "connect"),
        (opcode::Recv::CODE, "recv"),
        (opcode::Send::CODE, "send"),
        (opcode::SendMsg::CODE, "sendmsg"),
        (opcode::Read::CODE, "read"),
        (opcode::Write::CODE, "write"),
        (opcode::Writev::CODE, "writev"),
        (opcode::Fsync::CODE, "fsync"),
        (opcode::PollAdd::CODE, "poll"),
        (opcode::AsyncCancel::CODE, "cancel"),
    ] {
        if !probe.is_supported(code) {
            return Err(ReactorError::MissingRingFeature(feature));
        }
    }
    Ok(())
}
