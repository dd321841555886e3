//! The public items of the releases 0.2.0 to 0.4.0, used as strictly as another program may use them.
//!
//! The compiler is the check. If this file does not compile, a change breaks such programs: change the crate,
//! not the lists. New data needs a new type, or one that is `#[non_exhaustive]`. The types of fields and
//! parameters, and trait implementations, are not checked. See `docs/dev/compatibility.md`.

#![expect(unused_imports, unused_variables, reason = "naming an item is the check")]

/// Destructures each struct. Without `..`, an added field is an error, like a removed one.
macro_rules! structs {
    ($($name:ident $(<$argument:tt>)? { $($fields:tt)* })*) => {$(
        const _: fn(&api::$name $(<$argument>)?) = |api::$name { $($fields)* }| ();
    )*};
}

/// Matches each enum. Only one that was released as non-exhaustive ends with `; _`.
macro_rules! enums {
    ($($name:ident $(<$argument:tt>)? {
        $($variant:ident $(($($values:tt)*))? $({ $($fields:tt)* })?),* $(; $other:pat)?
    })*) => {$(
        const _: fn(&api::$name $(<$argument>)?) = |value| match value {
            $(api::$name::$variant $(($($values)*))? $({ $($fields)* })? => (),)*
            $($other => (),)?
        };
    )*};
}

/// Names the methods and associated constants of each type.
macro_rules! members {
    ($($name:ident { $($member:ident),* })*) => {$(
        const _: fn() = || { $(let member = api::$name::$member;)* };
    )*};
}

mod root {
    use stor_api::{LOCAL_SOCKET, name};
}

mod backup {
    use stor_api::backup::{self as api, HEAD, VERSION, check, extract, head};

    structs! {
        Description {
            cluster_id, history, generation, applied, at, version, controller, complete, controllers
        }
    }

    enums! {
        BackupError {
            File { doing, path, source }, Foreign { path }, Newer { path, found }, Damaged { path, what }
        }
    }
}

mod calls {
    use stor_api::calls::{
        self as api, BackupRef, Call, Method, accept_lost_sectors, acknowledge_scrub, adopt_volume, attach,
        cancel_backup_job, cancel_rebalance, cancel_resize, cancel_scrub, change_class, change_mappings,
        change_pool, change_remote, change_schedule, change_target, change_tenant, change_volume, check_node,
        clear_pool_errors, clone_volume, create_backup, create_class, create_join_token, create_mirror,
        create_mirror_group, create_node, create_pool, create_remote, create_replica, create_schedule,
        create_snapshots, create_target, create_tenant, create_token, create_volume, create_webhook,
        delete_annotation, delete_backup, delete_class, delete_mirror, delete_mirror_group, delete_node,
        delete_oidc, delete_pool, delete_remote, delete_replica, delete_schedule, delete_session,
        delete_sessions_of, delete_snapshot, delete_target, delete_tenant, delete_token, delete_volume,
        delete_volume_and_snapshots, delete_webhook, demote_mirrors, detach, drain_node, drill,
        drop_former_authority, finish_import, force_demote_mirrors, log_in, log_out, lose_node, move_target,
        oidc, oidc_client, open_console_session, promote_mirrors, purge_volume, rejoin_mirrors, rekey_volume,
        remove_controller, remove_orphans, rename_volume, renew_token, replace_pool, request_snapshots,
        restore, restore_backup, restore_backup_into, restore_backup_with, resync_now, retire_volume,
        roll_back, roll_back_engines, run_schedule, scrub, set_annotation, set_checksums, set_class_ceiling,
        set_cordoned, set_oidc, set_protected, set_replica_count, set_tenant_ceiling, start_export,
        start_import, start_rebalance, succeed_authority, tenant_join_token, test_webhook, transfer_leader,
        undelete_volume, undo_roll_back, undrain_node, update_node, upgrade_engines, verify_backup,
    };

    structs! {
        Call<()> { method, path, body, .. }
    }

    const _: fn(Method, &str) -> Call<()> = Call::to_path;
    const _: fn(Call<()>, &u8) -> Call<()> = Call::body;
    const _: fn(Call<()>) -> Call<u8> = Call::returning;
    const _: fn(Call<()>) -> Call<stor_api::objects::Plan> = Call::dry_run;
    const _: fn(Call<()>) -> Call<stor_api::objects::PlanDetails> = Call::plan;
    const _: fn(&Call<()>, &[u8]) -> serde_json::Result<()> = Call::decode;
}

#[cfg(feature = "client")]
mod client {
    use stor_api::client::{self as api, Client, EventStream, LOCAL_SOCKET, default_url};

    structs! {
        Client { .. }
        EventStream { .. }
        BackupRef<'_> { remote, volume, name, tenant, .. }
        Filter { node, volume, tenant }
        Options { urls, token_file, ca_file, timeout }
        Tried { url, outcome, .. }
    }

    enums! {
        DownloadError { Call(_), Lost { url, why }, Write(_) }
        Error {
            NotFound { problem, retried }, Conflict(_), Invalid(_), Unauthorized(_), Failed(_),
            Unreachable { tried }, TimedOut { path, after, tried }, Answer { path, source }, Endless { path }
        }
        SetupError {
            NoUrl, Url { url, why }, Plain { url }, Tls { source }, NoCertificate { path },
            CaFile { path, source }, TokenFile { path, source }, Token { path, source }, Http { source }
        }
        Wish<'_> {
            CreateJoinToken(_), SucceedAuthority, DropFormerAuthority { force }, RenewToken, CreateTenant(_),
            ChangeTenant { name, change }, DeleteTenant { name }, TenantJoinToken { name }, CreateToken(_),
            DeleteToken { name }, CreateNode(_), ChangeNode { name, change }, DeleteNode { name, force },
            CreatePool(_), ChangePool { name, node, change }, DeletePool { name, node, force },
            ReplacePool { name, node, storage, force }, RemoveOrphans { name, node, removal }, CreateClass(_),
            DeleteClass { name }, CreateVolume(_), DeleteVolume { name, force }, RetireVolume { name },
            CreateSnapshots(_), DeleteSnapshot { volume, name }, Restore { volume, name, spec },
            Clone { volume, spec }, RollBack { volume, name }, UndoRollBack { volume, name },
            AdoptVolume { name, adoption }, ChangeVolume { name, change }, CancelResize { name },
            Scrub { volume, spec }, CancelScrub { volume }, AcknowledgeScrub { volume },
            CreateReplica { volume, spec }, DeleteReplica { volume, replica, force }, Rebalance(_),
            CancelRebalance, DrainNode { name }, UndrainNode { name }, LoseNode { name },
            Attach { volume, spec }, Detach { volume, node, force }, RemoveController { name },
            TransferLeader { name }
        }
    }

    members! {
        BackupRef { new }
        Client {
            acknowledge_scrub, adopt_volume, adopt_volume_with, attach, audit, authority, backup_job,
            backup_jobs, backups, backups_page, cancel_backup_job, cancel_rebalance, cancel_resize,
            cancel_scrub, catalogue, change_class, change_node, change_pool, change_remote, change_tenant,
            change_volume, check_node, class, class_details, classes, classes_with_details, clone_volume,
            console_link, controller_metrics, controllers, create_backup, create_class, create_class_with,
            create_join_token, create_node, create_pool, create_remote, create_replica, create_schedule,
            create_snapshots, create_tenant, create_token, create_token_with, create_volume,
            create_volume_with, delete_backup, delete_class, delete_node, delete_pool, delete_remote,
            delete_replica, delete_schedule, delete_snapshot, delete_tenant, delete_token, delete_volume,
            deleted_volume, deleted_volumes, describe_backup, detach, differences, disks, drain_node,
            drop_former_authority, end_transfer, engine_rollout, engines, events, finish_import,
            follow_events, io, lose_node, mirror, mirror_groups, mirrors, mounts, new, node,
            node_with_details, nodes, nodes_with_details, ok_to_stop, orphans, per_url, plan, plan_adoption,
            plan_backup, plan_backup_deletion, plan_backup_job_cancellation, plan_backup_restore,
            plan_backup_verification, plan_class, plan_class_change, plan_cordoned, plan_engine_rollback,
            plan_engine_upgrade, plan_export, plan_import, plan_node_update, plan_rekey, plan_remote,
            plan_remote_change, plan_remote_deletion, plan_replica_count, plan_schedule,
            plan_schedule_deletion, plan_token, plan_volume, pool, pool_details, pools, pools_with_details,
            read_chunk, rebalance, rekey_volume, remote, remotes, remove_controller, remove_orphans,
            renew_token, renew_transfer, replace_pool, replicas, restore, restore_backup, retire_volume,
            roll_back, roll_back_engines, schedule, schedules, scrub, sessions, set_cordoned,
            set_replica_count, snapshot, snapshot_blocks, snapshot_details, snapshots, snapshots_with_details,
            start_export, start_import, start_rebalance, status, succeed_authority, target, target_secrets,
            targets, targets_matching, tenant, tenant_details, tenant_join_token, tenants, tenants_details,
            tokens, tokens_with_details, tombstones, transfer_leader, undo_roll_back, undrain_node,
            update_node, upgrade_engines, urls, verify_backup, volume, volume_details, volume_metrics,
            volumes, volumes_with_details, volumes_without_backup, webhooks, with_timeout, with_token,
            write_chunk
        }
        Error { problem }
        EventStream { next }
        Tried { is_certificate_error, is_no_quorum }
    }

    const _: fn(&Client, &mut Vec<u8>) = |client, out| drop(client.backup(true, out));
    const _: fn(&Client, stor_api::calls::Call<()>) = |client, call| drop(client.send(call));
}

mod kubernetes {
    use stor_api::kubernetes::{
        ACCESS_MODES, BLOCK, CLAIM, DRIVER, FILE_SYSTEM, MOUNT_OPTIONS, NAMESPACE, UNKNOWN, VOLUME,
        claim_of_copy, has_claim,
    };
}

mod maintenance {
    use stor_api::maintenance as api;

    structs! {
        PoolReplacement { dir, lvm_thin, devices, adopt, wipe, shown }
        Rebalance { running, moving, planned }
        RebalanceSpec { max_moves }
        ReplicaMove { volume, from_node, from_pool, to_node, to_pool, bytes }
    }
}

mod name {
    use stor_api::name::{
        self as api, MAX_NAME, MAX_PROPERTIES, MAX_PROPERTY_KEY, MAX_PROPERTY_VALUE, MAX_TAG, MAX_TAGS,
        NAME_FORM, RESERVED, check, check_properties, check_property_key, check_tags, of_clone, of_machine,
    };

    enums! {
        Kind { Node, Pool, Class, Volume, Snapshot, Controller, Token, Tenant }
        NameError {
            Empty { kind }, TooLong { kind, length }, Character { kind, name, found }, Part { kind, name },
            Reserved { kind, name }, Tag { tag }, TagTwice { tag }, TooManyTags { count },
            PropertyKey { key }, PropertyValue { key }, TooManyProperties { count }
        }
        TransportKind { Ublk, Nbd, Fuse, Socket, None }
    }

    members! {
        TransportKind { ALL, NAMES, as_str, from_name, has_clients, is_block_device }
    }
}

mod name_address {
    use stor_api::name::address::{self as api, check_host, check_host_and_port};

    enums! {
        AddressError { Malformed(_), HasPort(_), NoPort(_), NotUnicast(_) }
    }
}

mod name_linstor {
    use stor_api::name::linstor::{
        DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY, FILESYSTEMS, is_name_of, to_stor,
    };
}

mod objects {
    use stor_api::objects::{
        self as api, CATALOGUE_VOLUME, DEFAULT_REQUEST_TIMEOUT_MS, DEFAULT_SECTOR_SIZE,
        DEFAULT_SILENCE_TIMEOUT_MS, KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, SCHEDULE_PROPERTY,
        is_linstor_definition,
    };

    structs! {
        AccessKey { access_key_id, secret_access_key, session_token, .. }
        AdoptionRequest { id, force, tenant, sector_size, wrapped_key, .. }
        Annotation { kind, name, value, keep, tenant, created, revision, .. }
        Attachment {
            volume, node, transport, read_only, shared, role, device, nbd_uri, epoch, state, reason, counters
        }
        AttachmentSpec { node, transport, read_only, force, shared, formats, most_volumes }
        Audited { seq, time, who, origin, request, change, outcome }
        Authority { fingerprint, former, behind, tokens, tenants }
        AuthorityBehind { object, reason }
        Backup {
            remote, volume, name, tenant, volume_id, snapshot_id, cluster_id, size_bytes, data_bytes,
            read_bytes, uploaded_bytes, sector_size, wrapped_key, class, replicas, properties, schedule,
            created, finished, error, damage, ..
        }
        BackupJob {
            id, kind, state, remote, volume, name, target, in_place, snapshot, tenant, schedule, nodes,
            done_bytes, total_bytes, read_bytes, uploaded_bytes, downloaded_bytes, unverified, reason,
            created, finished, ..
        }
        BackupSpec { volume, name, full, .. }
        CatalogueInfo { cluster_id, history, generation, restored, applied }
        Check { code, severity, message, objects, remedy }
        ChecksumChange { checksums, .. }
        ChecksumStatus {
            state, percent, unconfirmed_bytes, reason, lost_offsets, damaged_replicas,
            repaired_from_last_copy, snapshots_pending, snapshots_repaired, snapshots_unverified,
            damaged_snapshots, ..
        }
        Class { spec, volumes, revision }
        ClassChange {
            replicas, pool, tags, transport, spread, together, scrub_days, sector_size, silence_timeout_ms,
            request_timeout_ms, checksums, locality, keep_deleted_seconds, ..
        }
        ClassDetails { spec, ceiling, volumes, revision, .. }
        ClassRequest {
            name, replicas, pool, tags, transport, spread, together, scrub_days, sector_size,
            silence_timeout_ms, request_timeout_ms, locality, checksums, keep_deleted_seconds, ..
        }
        ClassSpec { name, replicas, pool, tags, transport, spread, together, scrub_days }
        ClusterHistory { io, pools, .. }
        Consequence { kind, message, volumes, .. }
        Controller { name, id, api_address, peer_address, role, online, lag }
        Counters {
            reads, read_bytes, writes, written_bytes, flushes, resynced_bytes, repaired_bytes, snapshots,
            held_last_us, held_longest_us, held_p99_us
        }
        DamagedSnapshot { name, node, sectors, offsets, .. }
        DeletedVolume { name, time, expires, .. }
        Deletion { name, id, left_behind }
        Disk { node, path, size_bytes, model, serial, rotational, in_use, wipeable, version }
        Drill { volumes, data_time, manifests, warnings, .. }
        DrillSpec { group, suffix, .. }
        Engine { volume, node, version, build, outdated, can_roll_back, reason, .. }
        EngineIssue { volume, node, reason, .. }
        EngineRollbackSpec { volumes, node, .. }
        EngineRollout {
            id, state, reason, total, done, left_out_count, left_out, failed_count, failed, soak_seconds,
            started, ended, ..
        }
        EngineUpgradeSpec { volumes, node, canaries, soak_seconds, batch, .. }
        Event { seq, time, severity, kind, object, message }
        GroupMapping { group, role, tenant, .. }
        Identity { name, role, tenant, operations, .. }
        IoRates {
            read_iops, write_iops, read_bytes_per_second, write_bytes_per_second, read_latency_seconds,
            write_latency_seconds, errors_per_second, ..
        }
        IoReport { total, history, volumes, nodes, .. }
        IoSample { time, rates, .. }
        JoinToken { role, name, token, expires_at }
        JoinTokenSpec { role, name }
        LastBackup { remote, name, created, .. }
        Limits { iops, bytes_per_second }
        LocalityStatus { local, reason, .. }
        Login { url, secret, session, .. }
        LoginMethods { oidc, .. }
        LoginRequest { verifier, redirect_uri, response, console, .. }
        MappingsChange { map, unmap, .. }
        Mirror {
            name, remote, source, volume_id, tenant, state, generation, size_bytes, encrypted, properties,
            backup, data_time, snapshot, diverged_snapshot, group, max_age_seconds, behind, job, conflict,
            reason, warnings, created, ..
        }
        MirrorGroup { name, id, remote, primary_cluster, creates_standbys, members, differences, created, .. }
        MirrorGroupMember { name, volume_id, exists, reason, .. }
        MirrorGroupSpec { name, remote, class, replicas, max_age_seconds, .. }
        MirrorSpec { name, remote, source, tenant, class, replicas, max_age_seconds, .. }
        MirrorSwitch { names, all, tenant, group, selector, remote, successor, .. }
        MirrorsSwitched { mirrors, warnings, .. }
        Mount { node, path, filesystem, capacity_bytes, free_bytes }
        NamedIo { name, rates, .. }
        NewToken { name, role, token, expires_at }
        Node {
            name, address, kind, state, leaving, properties, tenant, data_address, version, transports,
            last_seen, revision
        }
        NodeChange { properties }
        NodeCheck { node, result, findings, .. }
        NodeDetails {
            name, address, kind, state, leaving, cordoned, properties, tenant, data_address, version,
            transports, last_seen, revision, ..
        }
        NodeFinding { check, subject, result, message, remedy, .. }
        NodeSpec { name, address, kind, properties, tenant }
        NodeUpdate { properties, address, .. }
        OidcClient { has_secret, .. }
        OidcSettings {
            issuer, client_id, client_secret, ca_certificates, scopes, groups_claim, name_claim,
            session_seconds, mappings, ..
        }
        Orphan { node, pool, name, what, bytes, refusals, error }
        OrphanRemoval { names }
        Page<()> { items, next }
        PlacementRules { pool, tags, spread, together, .. }
        PlacementVerdict { node, pool, chosen, reason }
        Plan { steps, placement }
        PlanDetails { plan, consequences, notes, .. }
        Pool {
            name, node, node_properties, kind, dir, devices, tags, state, error, filesystem, capacity_bytes,
            free_bytes, metadata_capacity_bytes, metadata_used_bytes, promised_bytes, overprovision,
            room_bytes, snapshots, replicas, checked, revision
        }
        PoolChange { tags, overprovision }
        PoolDetails { pool, checksum_errors, checksum_repairs, last_checksum_error, full_in_seconds, .. }
        PoolHistory { name, usage, .. }
        PoolSpec { name, node, dir, lvm_thin, devices, adopt, wipe, shown, tags, overprovision }
        Rekey { old_wrapped_key, new_wrapped_key, .. }
        Remote {
            name, url, endpoint, region, proxy, virtual_hosted, instance_credentials, encrypted,
            max_bytes_per_second, tenants, created, revision, warning, ..
        }
        RemoteChange {
            credentials, max_bytes_per_second, grant, revoke, endpoint, region, ca_certificates, proxy,
            virtual_hosted, ..
        }
        RemoteSpec {
            name, url, endpoint, region, credentials, instance_credentials, ca_certificates, proxy,
            virtual_hosted, passphrase, max_bytes_per_second, tenants, ..
        }
        Replica {
            volume, id, node, pool, state, in_sync, reason, allocated_bytes, resync_percent,
            resync_left_bytes, leaving, replaces
        }
        ReplicaCountChange { replicas, min_in_sync, .. }
        ReplicaSpec { node, pool, replaces }
        RestoreInto { volume, .. }
        RestoreRequest {
            name, size_bytes, class, replicas, pool, tags, spread, together, min_in_sync, nodes, properties,
            ..
        }
        RestoreSpec { name, size_bytes, class, replicas, pool, tags, spread, together, min_in_sync }
        Schedule {
            name, cron, target, remote, freeze, keep, keep_daily, keep_weekly, keep_monthly, time_zone, group,
            verify_every, full_every, paused, state, last_run, next_run, missed, volumes, snapshots,
            failed_volumes, failures, created, revision, ..
        }
        ScheduleChange {
            cron, time_zone, volume, class, selector, freeze, group, keep, keep_daily, keep_weekly,
            keep_monthly, verify_every, full_every, paused, ..
        }
        ScheduleFailure { volume, run, reason, .. }
        ScheduleRun { schedule, run, name, volumes, remote, .. }
        ScheduleSpec {
            name, cron, volume, class, selector, catalogue, remote, freeze, keep, keep_daily, keep_weekly,
            keep_monthly, time_zone, group, verify_every, full_every, paused, ..
        }
        ScheduleTarget { volume, class, selector, catalogue, .. }
        Scrub {
            run, state, reason, scheduled, check_only, prefer, percent, compared_bytes, bytes_per_second,
            found, chosen, mended, remaining, begun, ended, last_complete, unacknowledged
        }
        ScrubSpec { check_only, prefer, bytes_per_second }
        Secret { 0: value }
        Session { id, user, role, tenant, kind, created, expires_at, unverified_email, .. }
        Snapshot {
            volume, name, id, size_bytes, state, reason, created, group, copies, wanted_copies, revision
        }
        SnapshotBlocks { size_bytes, parts, next }
        SnapshotCopy { replica, node, pool, state, reason, allocated_bytes, own_bytes, copied_bytes }
        SnapshotDetails { snapshot, freeze, .. }
        SnapshotPart { offset, length }
        SnapshotSpec { volume, name }
        SnapshotsRequest { snapshots, freeze, .. }
        SnapshotsSpec { snapshots }
        Status { cluster_id, version, health, checks, controllers, nodes, pools, volumes, work }
        StatusNodes { storage_online, storage, diskless_online, diskless }
        StatusPool { name, nodes, filesystems, capacity_bytes, free_bytes }
        StopCheck { name, ok, obstacles, .. }
        StopObstacle { object, message, remedy, .. }
        Target {
            name, volume, protocol, address, port, qualified_name, initiators, authentication, nodes, gateway,
            standby, sector_size, state, reason, created, revision, ..
        }
        TargetChange { allow, disallow, rotate, secret, nodes, .. }
        TargetMove { node, .. }
        TargetSecrets { secrets, .. }
        TargetSpec { name, volume, protocol, address, initiators, nodes, secret, no_authentication, .. }
        Tenant {
            name, pools, quota_bytes, quota_volumes, quota_snapshots, bytes, volumes, snapshots, nodes,
            created, revision
        }
        TenantChange { pools, quota_bytes, quota_volumes, quota_snapshots }
        TenantDetails { tenant, ceiling, .. }
        TenantSpec { name, pools, quota_bytes, quota_volumes, quota_snapshots }
        Token { name, role, created, expires_at, tenant, revision }
        TokenDetails { token, networks, creator, .. }
        TokenRenewed { fingerprint }
        TokenRequest { name, role, days, tenant, nonce, networks, .. }
        TokenSpec { name, role, days, tenant, nonce }
        Tombstone {
            volume, volume_id, replica, node, pool, size_bytes, allocated_bytes, state, reason, deleted
        }
        Transport { name, available, remedy }
        UsageSample { time, used_bytes, capacity_bytes, .. }
        Volume {
            name, id, size_bytes, growing_to_bytes, class, tenant, properties, limits, blank, state, reason,
            epoch, config, min_in_sync, replicas, attachments, scrub, created, revision
        }
        VolumeAdoption { id, force, tenant }
        VolumeChange { size_bytes, min_in_sync, properties, limits, class }
        VolumeDetails {
            volume, sector_size, encrypted, wrapped_key, open_on, idle_on, offline_running, offline_writing,
            offline_unused, growing_on, retired, protected, checksums, locality, last_backup, schedules,
            standby, restore_incomplete, effective_limits, rules, outdated_rules, target, deleted,
            former_names, ..
        }
        VolumeName { name, .. }
        VolumeRequest {
            name, size_bytes, class, replicas, pool, tags, spread, together, near, min_in_sync, tenant,
            sector_size, wrapped_key, nodes, checksums, properties, ..
        }
        VolumeSpec {
            name, size_bytes, class, replicas, pool, tags, spread, together, near, min_in_sync, tenant
        }
        Webhook { name, origin, min_severity, format, last_delivery, revision, .. }
        WebhookDelivery { time, delivered, result, failures, .. }
        WebhookSpec { name, url, secret, min_severity, ca_certificates, format, .. }
    }

    enums! {
        AttachmentRole { Serving, Forwarding }
        AttachmentState { Attaching, Attached, Suspended, Failed, Detaching, Unknown }
        BackupJobKind { Backup, Restore, Verify, Delete; _ }
        BackupJobState { Queued, Running, Done, Failed; _ }
        CheckResult { Passed, Warning, TooOld, Offline, Failed; _ }
        ChecksumState { Off, Converting, On; _ }
        Checksums { On, Off; _ }
        ConsequenceKind {
            DeletesData, LowersRedundancy, ReducesBackups, InterruptsIo, LeavesVolumesBehind, AlreadyExists,
            Other; _
        }
        ControllerRole { Leader, Follower, Learner }
        EngineRolloutState { None, Canary, Soak, Upgrading, RollingBack, Upgraded, RolledBack; _ }
        Health { Ok, Warn, Err }
        Locality { Off, BestEffort; _ }
        MemberRole { Node, Controller }
        MirrorState { Syncing, Standby, Promoting, Primary, Demoting, Rejoining; _ }
        NodeKind { Storage, Diskless }
        NodeLeaving { Drain, Lost }
        NodeState { Online, Offline, New }
        PoolState { Ready, Pending, Failed, Offline }
        ReplicaState { Creating, InSync, Stale, Syncing, Offline, Failed, Deleting }
        ScheduleState { Ready, Running, Missed, Failed, Paused, Empty; _ }
        ScrubState { Running, Complete, TooMuch, Cancelled, Overdue }
        Severity { Info, Warning, Error }
        SnapshotCopyState { Creating, Present, Copying, Missing, Failed, Offline, Deleting }
        SnapshotFreeze { Requested, Frozen, Skipped; _ }
        SnapshotState { Creating, Ready, Failed, Deleting }
        TargetProtocol { Iscsi, NvmeTcp; _ }
        TargetState { Creating, Serving, Starting, Moving, Unavailable, Deleting; _ }
        TokenRole { Tenant, Viewer, Operator, Admin }
        TombstoneState { Removing, Offline, Failed }
        VolumeState { Creating, Healthy, Degraded, Unknown, Suspended, Failed, CatalogueBehind, Deleting }
        WebhookFormat { Standard, Text, Teams; _ }
    }

    members! {
        BackupJobKind { word }
        BackupJobState { is_finished, word }
        Checksums { is_on }
        ClassChange { apply_to }
        ConsequenceKind { RISKS, word }
        EngineIssue { new }
        EngineRollout { progress }
        GroupMapping { new }
        Identity { new }
        LastBackup { new }
        Limits { is_unlimited }
        LocalityStatus { new }
        Mirror { manifests }
        MirrorState { word }
        NodeCheck { new }
        PlanDetails { append, new, risks }
        ReplicaCountChange { new }
        RestoreRequest { into_parts }
        Schedule { describe_retention, effective_state }
        ScheduleFailure { new }
        ScheduleState { word }
        Session { label }
        SnapshotDetails { new }
        SnapshotFreeze { describe }
        SnapshotsRequest { new }
        StopCheck { new }
        StopObstacle { new }
        Target { connect_advice, connect_commands }
        TargetProtocol { port, word }
        TargetState { ALL, word }
        TenantDetails { new }
        TokenDetails { new }
        TokenRole { word }
        VolumeDetails { attach_obstacle, manifests, new }
        Webhook { new }
        WebhookFormat { is_standard }
    }

    // A function with an `impl Trait` parameter can be named only with its types.
    const _: fn(String, String) -> api::BackupSpec = api::BackupSpec::new;
    const _: fn(String, String) -> api::Rekey = api::Rekey::new;
    const _: fn(String, String) -> api::ScheduleSpec = api::ScheduleSpec::new;
    const _: fn(&str, &str, String) -> api::NodeFinding = api::NodeFinding::passed;
    const _: fn(&str, &str, api::CheckResult, String, String) -> api::NodeFinding = api::NodeFinding::new;
    const _: fn(api::ConsequenceKind, String) -> api::Consequence = api::ConsequenceKind::because;
}

mod problem {
    use stor_api::problem::{self as api, CONTENT_TYPE};

    structs! {
        Problem { kind, status, title, detail, remedy, placement }
    }

    members! {
        Problem { code, needs_upgrade }
    }
}

mod satellite_command {
    use stor_api::satellite_command::{data_flags, start};
}

mod size {
    use stor_api::size::{
        self as api, BLOCK, MAX_VOLUME, MIN_PLAUSIBLE_BANDWIDTH, MIN_VOLUME, check_volume, format, parse,
        parse_rate, parse_sector,
    };

    enums! {
        SizeError {
            Form { text }, Unit { text, suffix }, Negative { text }, Fraction { text }, Overflow { text },
            VolumeTooSmall { bytes }, VolumeTooLarge { bytes }
        }
    }
}

mod transfer {
    use stor_api::transfer::{
        self as api, BLOCK_BYTES, ContentChecksum, IMAGE_BYTES_PROPERTY, IMAGE_CHECKSUM_PROPERTY,
        MAX_CHUNK_BYTES, NAME_BUSY, chunk_checksum, data_runs, is_padded, volume_size,
    };

    structs! {
        ContentChecksum { .. }
        ExportRequest { id, volume, snapshot, .. }
        ImportRequest { id, volume, .. }
        ImportSummary { checksum, image_bytes, .. }
        Transfer {
            id, state, reason, volume, snapshot, size_bytes, sector_size, wrapped_key, image_bytes,
            image_checksum, verified_bytes, unverified, ..
        }
    }

    enums! {
        TransferState { Preparing, Open, Verifying, Complete, Failed; _ }
    }

    members! {
        ContentChecksum { to_hex, update }
        ExportRequest { new }
        ImportRequest { new }
        ImportSummary { new }
    }
}

/// The types of `stor-pki` that `SetupError` exposes.
#[cfg(feature = "client")]
mod pki {
    use stor_pki as api;

    enums! {
        TokenError { MalformedJoinToken, MalformedApiToken, Random }
        TrustError { Tls(_), Roots(_) }
    }
}
