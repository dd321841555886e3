//! Rule tests: one file per rule of `docs/dev/replication.md`. Each file has a test that fails when its rule is
//! removed from the code. `steps.rs` checks the exact commands that individual events produce.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test code"
)]

mod bench;
mod c1_scrub_comparison;
mod c2_majority_vote;
mod c3_scrub_repair;
mod c4_report_before_repair;
mod c5_scrub_rate_limit;
mod extents;
mod f1_fill_model;
mod f3_source_wait;
mod flapping;
mod full_resync;
mod g1_sparse_resync;
mod g2_replica_removal;
mod g3_grow;
mod g4_resync_window;
mod g5_resync_slots;
mod g6_slow_replica;
mod h1_switchover;
mod k10_recheck;
mod k1_checksum_table;
mod k5_healing;
mod k9_checksum_log;
mod keepalive;
mod l1_progress;
mod l2_client_window;
mod l3_pool_queue;
mod l4_limits;
mod large_replica;
mod r10_large_maps;
mod r10_out_of_sync_map;
mod r11_unknown_is_dirty;
mod r12_range_locks;
mod r13_resync_target;
mod r14_identity;
mod r15_failure_is_final;
mod r16_min_in_sync;
mod r17_read_modify_write;
mod r18_resync_at_start;
mod r1_all_members_ack;
mod r2_remove_before_ack;
mod r3_joint_ack;
mod r4_fence_and_drain;
mod r5_one_promise;
mod r6_read_leases;
mod r7_dirty_before_write;
mod r7_held_extents;
mod r8_repair_before_reply;
mod r8_repair_comparison;
mod r9_lost_cache;
mod random;
mod read_batches;
mod replica_counters;
mod rollback_detection;
mod rules;
mod s1_quiesce_writes;
mod s2_idle_disk;
mod s3_consistent_replicas;
mod s4_all_or_none;
mod s5_quiesce_timeout;
mod s6_snapshot_rebuild;
mod s7_last_snapshot_replica;
mod stack;
mod stalls;
mod steps;
mod wait_reasons;
