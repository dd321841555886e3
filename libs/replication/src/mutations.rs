//! Mutations: deliberate bugs that each disable one rule or safeguard, to prove that the tests detect them.
//!
//! Mutations exist only with the feature `mutations`. Only the package `stor-replication-mutations` enables it,
//! for its own build of this source. The daemons do not compile with it (see [`crate::MUTATIONS_ENABLED`]).
//! Without the feature, `mutation!(Name)` is the constant `false` and the mutated code is compiled out. With
//! it, at most one mutation is enabled per thread.

/// Returns whether a mutation is enabled. Always `false` without the feature `mutations`.
#[cfg(feature = "mutations")]
macro_rules! mutation {
    ($name:ident) => {
        $crate::mutations::is_on($crate::mutations::Mutation::$name)
    };
}

/// Returns whether a mutation is enabled. Always `false` without the feature `mutations`.
#[cfg(not(feature = "mutations"))]
macro_rules! mutation {
    ($name:ident) => {
        $crate::mutations::never()
    };
}

/// The value of `defect!` when mutations are not compiled in.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn never() -> bool {
    false
}

/// Declares the mutations for rules that another crate implements. They can be enabled only in that crate's
/// unit tests, one at a time per thread. In all other builds `Mutation::X.is_on()` is `false`.
#[macro_export]
macro_rules! own_mutations {
    ($($name:ident $what:literal;)+) => {
        /// A deliberate bug that disables one rule or safeguard.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Mutation {
            $(#[doc = $what] $name),+
        }

        #[cfg(test)]
        thread_local! {
            static ON: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
        }

        impl Mutation {
            /// Returns whether this mutation is enabled.
            #[cfg(test)]
            pub(crate) fn is_on(self) -> bool {
                ON.get() == Some(self)
            }

            /// Returns `false`, because mutations exist only in unit tests.
            #[cfg(not(test))]
            pub(crate) const fn is_on(self) -> bool {
                false
            }

            /// Returns whether `test` fails with this mutation enabled. Panics if it also fails without it.
            #[cfg(test)]
            pub(crate) fn fails(self, test: fn()) -> bool {
                test();
                ON.set(Some(self));
                let outcome = std::panic::catch_unwind(test);
                ON.set(None);
                outcome.is_err()
            }
        }
    };
}

#[cfg(feature = "mutations")]
mod list {
    use std::cell::Cell;

    macro_rules! mutations {
        ($($name:ident $rule:literal $what:literal;)+) => {
            /// A deliberate bug that disables one rule or safeguard.
            #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
            pub enum Mutation {
                $(#[doc = $what] $name),+
            }

            impl Mutation {
                /// All mutations, ordered by rule.
                pub const ALL: &[Self] = &[$(Self::$name),+];

                /// Returns the name of the mutation.
                pub fn name(self) -> &'static str {
                    match self { $(Self::$name => stringify!($name)),+ }
                }

                /// Returns the ID of the rule that the mutation breaks.
                pub fn rule(self) -> &'static str {
                    match self { $(Self::$name => $rule),+ }
                }

                /// Returns a description of the bug.
                pub fn what(self) -> &'static str {
                    match self { $(Self::$name => $what),+ }
                }

                /// Looks up a mutation by name.
                pub fn named(name: &str) -> Option<Self> {
                    Self::ALL.iter().copied().find(|defect| defect.name() == name)
                }
            }
        };
    }

    mutations! {
        AckAfterFirst "R1" "a write completes after the first replica acknowledges it";
        AckWhenSent "R1" "a write completes as soon as it is sent";
        FlushByOne "R1" "a flush completes after the first replica acknowledges it";
        AckBeforeRemoval "R2" "writes complete without a replica whose removal is only proposed";
        NoStoredView "R2" "writes complete before any replica has stored the new view";
        ViewNotSent "R2" "the new view is not sent to the replicas";
        AnyViewExpected "R2" "the catalogue accepts a change that expects a different view";
        CatalogueTrusted "R2" "the engine continues although a replica has a newer view than the catalogue";
        SilentReplicaConfirms "R2" "a replica is removed without a recent response from a remaining replica";
        ConfirmedWithoutDisk "R2" "a replica is removed without checking the disk of a remaining replica";
        WriteConfirms "R2" "a write counts as the check of a remaining replica";
        RemovalStands "R2" "a pending removal is never cancelled";
        NoJointAck "R3" "writes do not wait for a replica whose addition is proposed";
        NoJointLease "R3" "reads do not need the lease of a replica whose addition is proposed";
        JoinUndrained "R3" "an addition is proposed before the target has acknowledged all requests";
        JoinUnflushed "R3" "an addition is proposed before the target is flushed";
        JoinWithStaleState "R3" "a replica joins with a view that it stored before the in-sync set changed";
        FlushesKept "R3" "flushes from before a replica joined are assumed to cover it";
        NoDrain "R4" "a promise does not wait for older disk I/O";
        DrainAllButOne "R4" "a promise waits for all older disk I/O except the last request";
        FenceNotStored "R4" "a promise does not wait until the fence is durable";
        NoLeaseWait "R4" "a promise does not wait for the previous lease to expire";
        FenceGrantsLease "R4" "a restarted replica attributes its old lease to the engine that waits for it";
        LeaseForgotten "R4" "a restarted replica assumes that it had granted no lease";
        OlderEpochServed "R5" "a replica accepts an engine of an older epoch";
        NoGrace "R5" "after an unclean shutdown, offline replicas are removed after half a second";
        AnyPromiseEndsGrace "R5" "the promise of a replica that lost its write cache ends the wait for the others";
        LeaseNotChecked "R6" "a read completes without valid leases";
        LeaseOfOne "R6" "the lease of one replica is enough for a read";
        LeaseFromAck "R6" "a lease starts at the response instead of the request";
        NoMargin "R6" "a lease has no margin for clock drift";
        HoleUnleased "R6" "an extent query completes without valid leases";
        WriteBeforeBit "R7" "a write does not set its dirty bit";
        CopyWithoutBit "R7" "a resync write does not set its dirty bit";
        CopyNotTracked "R7" "a region is declared clean although a repair write to it was not flushed";
        RegionOffByOne "R7" "a write that spans two regions marks only the first";
        FlushCoversLater "R7" "a flush is assumed to cover writes that ended after it started";
        CleanWithoutFlush "R7" "an idle region is declared clean without a flush";
        CleanWhileWriting "R7" "a region is declared clean while a write is in flight";
        CleanDivergent "R7" "a divergent region is declared clean";
        LowerWritten "R7" "a dirty bit is cleared although its region was written again";
        ReleasedBitTrusted "R7" "the bits of a released extent still count as durable";
        NoRepair "R8" "dirty regions are not repaired after an unclean shutdown";
        ReadUnrepaired "R8" "a read of a divergent block does not wait for the repair";
        AnySource "R8" "the repair source is chosen regardless of lost writes";
        LostWriteMarkerForgotten "R8" "a replica does not record that it lost its write cache";
        LossesTie "R8" "all losses detected in one epoch count as equally old";
        FlushDespiteLostWrites "R8" "flushes complete while a replica has unrepaired lost writes";
        LastIntactRemoved "R8" "the last authoritative replica is removed without a grace period";
        LastIntactRemovedAtStart "R8" "a starting engine removes the last authoritative replica without a grace period";
        LossServed "R8" "an inherited client is served although no replica is authoritative";
        NewcomerIgnored "R8" "the device fails although a joining replica has all writes";
        AnyHonours "R8" "a replica that lost writes acknowledged to the client is used as the source";
        HoleUnrepaired "R8" "divergent blocks are reported as holes";
        CopyHoldsRepair "R8" "a resync copy keeps the lock that the repair of its block needs";
        DigestsNotCompared "R8" "a repair skips blocks whose digests differ";
        LostDigestsTrusted "R9" "a repair trusts the digests of a replica that then lost its write cache";
        CacheNotCompared "R9" "the cache identity is not compared";
        FlushNotRecalled "R9" "flushes in flight continue after a replica lost its write cache";
        DisconnectedAckAccepted "R9" "the acknowledgement of a disconnected replica is accepted";
        WritesNotRecalled "R9" "a write in flight is not resent to a replica that lost it";
        CopyNotInvalidated "R9" "a repair in flight counts as done although its target lost its write cache";
        NotSentAgain "R9" "pending requests are not resent after a reconnect";
        MapBeginsEmpty "R10" "an out-of-sync map starts empty";
        OlderCopyKept "R10" "the first write of a map page leaves the other copy from an older map";
        MapStays "R10" "writes are not recorded in out-of-sync maps";
        MapWithoutDirty "R10" "the dirty map is not merged into the out-of-sync maps after a crash";
        LowerBeforeMaps "R10" "a dirty bit is cleared before the out-of-sync maps are durable";
        BlockOffByOne "R10" "a write that spans two blocks marks only the first";
        MapClearedUnflushed "R10" "out-of-sync bits are cleared before the copied blocks are flushed";
        WrittenCleared "R10" "out-of-sync bits are cleared for blocks written after their copy";
        MapsNotTransferred "R10" "a joining replica does not receive the maps of absent replicas";
        OwnMapIgnored "R11" "the dirty map of a resync target is ignored";
        PartCalledClean "R11" "a partly copied region is declared clean on a resync target";
        MapOfAnyConfig "R11" "an out-of-sync map from a different membership version is accepted";
        AttemptsMixed "R11" "a response to an earlier resync attempt is used by the next attempt";
        RolledBackReplicaTrusted "R11" "a superblock older than the replica's last join is accepted";
        RolledBackDiskTrusted "R11" "a replica without the latest milestones is accepted";
        MilestoneTooEarly "R11" "the next milestone is sent before all replicas have stored the previous one";
        NoFinalMilestone "R11" "a clean shutdown does not raise the milestone";
        DetachForgetsMilestone "R11" "the catalogue does not store the milestone of a detach";
        CleanBeforeMilestone "R11" "a region is declared clean before milestones follow its flush";
        DamagedIsClean "R11" "a corrupt map page reads as all zeroes";
        WritesNotShared "R12" "writes in flight are not sent to a new resync target";
        NothingPassed "R12" "a resync copy waits for writes that are stalled on offline replicas";
        NoLocks "R12" "range locks are disabled";
        ReadsUnlocked "R12" "reads do not wait for writes";
        HoleUnlocked "R12" "extent queries do not wait for writes";
        CopyUnlocked "R12" "copy jobs do not wait for writes";
        LockFreedEarly "R12" "a write's lock is released before the resync target acknowledges it";
        PassFromAnyone "R12" "a copy that bypasses a write reads from a replica that lacks the write";
        StalledCalledClean "R12" "a region with a write in flight is declared clean on a resync target";
        RefusedWriteNotDeferred "R12" "a copy from a full replica overwrites the write that it rejected";
        AttemptLeftOpen "R12" "the connection of an aborted resync stays open";
        ReportedStateUnchecked "R13" "the state that an in-sync replica reports is not validated";
        SyncingRead "R13" "reads are sent to a resync target";
        ClaimKept "R13" "a replica opened as out of sync still records that it is in sync";
        IdentityNotChecked "R14" "a replica does not check the volume and replica IDs of a request";
        ViewNotChecked "R14" "a replica does not check the view of a request";
        AttachTokenNotChecked "R14" "an attach token for any volume or epoch opens a replica";
        UnknownReplicaTrusted "R14" "an error from a different replica at the same address counts as a fault";
        OldLinkAckAccepted "R14" "a response from an old connection is accepted";
        HeaderNotChecked "R14" "header checksums are not verified";
        PayloadNotChecked "R14" "payload checksums are not verified";
        PageNotChecked "R14" "metadata page checksums are not verified";
        FailureForgotten "R15" "a failed write or flush does not mark the replica as failed";
        FailedReportedHealthy "R15" "a failed disk reopens with the same cache identity";
        TransientIsFinal "R15" "a transient error is treated as a disk failure";
        FailedTrusted "R15" "the engine still trusts the known cache identity after a disk failure";
        ResyncWithoutSpace "R15" "a replica is resynced while its pool is still full";
        MinimumIgnored "R16" "neither the engine nor the catalogue enforces the minimum in-sync count";
        MergeUnlocked "R17" "a partial write releases its lock between its read and its write";
        MergeUnrepaired "R17" "a partial write reads a divergent sector from any in-sync replica";
        NoResyncAtStart "R18" "a starting engine waits for a replica that it could replace";
        AbsentSourceAwaited "R18" "a starting engine waits for the absent replica if the original has a damaged sector";
        AnyOriginal "R18" "a starting engine resyncs from a replica that lost its write cache";
        CopyOfOriginalCleaned "R18" "a region that is dirty on the original is declared clean on its copy";
        TargetCleanedAtStart "R18" "a starting engine clears a dirty bit that its resync target had before";
        ResyncOutlivesStart "R18" "the resync of a starting engine continues during the repair";
        JoinerNotReopened "R18" "the dirty map of a replica that joins a starting engine is not read";
        SnapshotWithoutBarrier "S1" "new writes start while a snapshot is being created";
        SnapshotUndrained "S1" "a snapshot does not wait for writes in flight";
        SnapshotUnflushed "S1" "a snapshot is created without a flush";
        SnapshotWhileWriting "S2" "a replica creates its snapshot while writes are in flight";
        SnapshotDivergent "S3" "a snapshot is created while replicas may differ";
        SnapshotOfSome "S4" "a snapshot is ready when one replica has it";
        SnapshotOfAnyView "S4" "the catalogue accepts a snapshot from a different in-sync set";
        SnapshotDisturbed "S4" "a snapshot attempt continues after a lost connection";
        SnapshotStaleAck "S4" "a response to an earlier snapshot attempt is accepted";
        SnapshotBarrierStays "S5" "writes stay quiesced for a snapshot without a timeout";
        SnapshotLate "S5" "a snapshot that was created after writes resumed is accepted";
        RebuildUnflushed "S6" "a rebuilt snapshot replica is published before it is durable";
        RebuildFlushRetried "S6" "a snapshot rebuild retries a failed flush";
        RebuildUnverified "S6" "a snapshot rebuild does not compare existing data with the source";
        RebuildHoles "S6" "a snapshot rebuild keeps old data where the source has a hole";
        LastSnapshotReplicaRemoved "S7" "snapshot replicas are deleted together with their volume replica";
        HoleTooLong "G1" "a range that only starts with a hole is copied as one hole";
        HoleUnheld "G1" "writes can run between an extent query and the discard on the target";
        LeavesAtOnce "G2" "a planned removal proceeds although a remaining replica is offline or lost writes";
        TooSmallJoins "G3" "a replica smaller than the volume is resynced";
        GrownIsClean "G3" "the added range is not marked in the out-of-sync maps";
        WindowIgnoresClients "G4" "the resync window does not shrink under client load";
        SlotNotNeeded "G5" "a resync copies without a slot of the target's node";
        SlowLeavesOne "G6" "a slow replica is removed although only one other is in sync";
        SlowStaysOut "G6" "a slow replica stays excluded when another replica fails";
        JudgedByAge "L1" "a replica is removed for the age of a request, although it makes progress";
        AnyCompletionIsProgress "L1" "a request that never ends is not found while others pass it";
        WindowIgnored "L2" "every client request is sent at once, however slow the replica is";
        LeaseBehindData "L2" "new requests keep the renewal of a lease from arriving in time";
        VolumesShareOneTurn "L3" "a pool starts the requests of all volumes in the order of their arrival";
        TenantsShareOneTurn "L3" "a tenant with more volumes gets more of the disk";
        BackgroundEqual "L3" "background work gets as much of a pool as the clients";
        StopOpen "H1" "a stopping engine accepts new requests";
        StopTooEarly "H2" "a stopping engine does not wait for requests in flight";
        StopUnflushed "H3" "a shutdown declares all regions clean before its flush completes";
        ScrubUnlocked "C1" "a scrub compares a range while it is written";
        ScrubDivergent "C1" "a scrub compares replicas while blocks are divergent";
        ScrubOfSome "C1" "a scrub compares replicas although one is offline";
        ScrubStaleReply "C1" "a response to an earlier comparison is accepted";
        ScrubLockStays "C1" "a comparison holds its lock without a timeout";
        ScrubMinority "C2" "the minority wins the vote";
        ScrubGuesses "C2" "a scrub repairs a mismatch without a majority";
        ScrubAfterTransientError "C2" "after a transient read error, the only readable replica overwrites the others";
        ScrubForgetful "C3" "an unrepaired extent is reported again after the next extent in its block";
        ScrubFromLostWrites "C3" "a scrub repairs from a replica that may lack acknowledged writes";
        ScrubUngated "C3" "a scrub continues while a snapshot is being created";
        ScrubUnflushed "C3" "a scrub repair is not made durable";
        ScrubBlind "C3" "a scrub repair is not verified";
        ScrubUnreported "C4" "a scrub repairs before the catalogue has recorded the finding";
        ScrubUnthrottled "C5" "a scrub ignores its rate limit";
        ZeroKeepsEntries "K1" "a discard leaves the old checksums";
        CachedTableUnchecked "K1" "a scrub does not read a table page that is cached";
        MergeNotLogged "K9" "the log does not say that a page has replaced its records";
        LogDroppedEarly "K9" "the log drops pages before the sweep has ended";
        LogBoundsNotAwaited "K9" "a dirty bit is cleared before the superblock has the log's new end";
        FailedLogWriteIgnored "K9" "the log continues after a write to it has failed";
        DamagedLogTrusted "K9" "the regions stay confirmed although a page of the log is damaged";
        DirtyClearedBeforeTable "K2" "a dirty bit is cleared before the region's checksums are durable";
        DirtyStaysConfirmed "K3" "regions that were dirty at a crash stay confirmed";
        CleanConfirms "K3" "a clean region counts as confirmed";
        ChecksumsRecomputed "K3" "after a crash, the checksums are taken from the data";
        UnconfirmedNotAwaited "K3" "the write-back does not wait for the maps of the table";
        DamagedTableTrusted "K3" "the regions of a damaged table page stay confirmed";
        FailedWriteStaysConfirmed "K3" "the regions of a failed write stay confirmed";
        FailedTableWriteIgnored "K3" "the regions of a table page that was not stored stay confirmed";
        DamageForgotten "K3" "known damage becomes unverified data after a crash";
        DamageStaysListed "K3" "a sector stays listed as damaged after it was written";
        DamageReturned "K4" "a read returns data that does not match its checksum";
        MismatchNotReread "K4" "a mismatch counts without a second read";
        ZeroEntryVerifies "K4" "a zero entry verifies zeroes in an unconfirmed region";
        HoleNotChecked "K4" "a hole is reported although it should hold data";
        DamageVotes "K4" "a damaged sector has a digest, and so a vote";
        UnverifiedTrusted "K5" "unverified data is used without asking the other replicas";
        ReadNotNarrowed "K5" "a read fails if each replica has another damaged sector";
        VerifiedOutranks "K6" "verified data of a replica that lost writes replaces that of the repair source";
        ConfirmedUncompared "K7" "a region is confirmed while the replicas cannot all be compared";
        ConfirmedUnlocked "K7" "a region is confirmed while it is written";
        DisputeConfirmed "K7" "a sector is confirmed although the replicas differ";
        DamageCopiedUnmarked "K8" "damaged data is copied with a valid checksum";
        TargetNotSalvaged "K8" "a resync overwrites the last good copy with damaged data";
        StaleEntryExpected "K8" "an unconfirmed entry identifies the good copy of a sector";
        NoRecheck "K10" "a resync overwrites verified data with unverified data";
        WriteRechecked "K10" "a returning replica undoes a write that it has missed";
        ReadRechecked "K10" "a returning replica undoes a write that a client has read";
        LossRechecked "K10" "a returning replica undoes a write that it has lost with its cache";
        WriteCountsOnEachReplica "L4" "each replica counts a whole write against a limit";
        AnyResyncIsFree "L4" "an engine escapes its limits by marking its requests as a resync";
        SharesIgnoreDemand "L4" "a pool that holds requests gets no larger share of a limit";
        LimitIsSlowness "L4" "a disk that is idle because of a limit looks hung";
        LateFetch "F1" "a fetch that ends after a write overwrites it";
        FetchBesideWrite "F1" "a fetched block is written while a write to it is in flight";
        WriteBesideFetch "F1" "a write starts while a fetched block is being written there";
        PartialWriteNotFetched "F1" "a write to a part of a missing block does not wait for the rest";
        MissingIsHole "F1" "a missing block is reported as a hole";
        FilledBeforeFlush "F2" "a bit of the fill map is stored before the data is durable";
        FilledBeforeTable "F2" "a bit of the fill map is stored before the checksums are durable";
        AckBeforeFillMap "F2" "a write is acknowledged before the fill map has its blocks";
        FillMapInOneCopy "F2" "the new bits of the fill map are stored in one copy only";
        SourceWaitIsSlowness "F3" "a replica that waits for its source sends no notices";
        SourceWaitIsLoad "F3" "requests that wait for the source fill the window";
    }

    thread_local! {
        static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Enables a mutation for this thread, or disables it with `None`.
    pub fn switch(defect: Option<Mutation>) {
        ON.set(defect);
    }

    /// Returns whether a mutation is enabled, either for this thread or by `STOR_MUTATION` for the whole
    /// process.
    pub fn is_on(defect: Mutation) -> bool {
        ON.get().or_else(of_process) == Some(defect)
    }

    fn of_process() -> Option<Mutation> {
        static NAMED: std::sync::OnceLock<Option<Mutation>> = std::sync::OnceLock::new();
        *NAMED.get_or_init(|| Mutation::named(&std::env::var("STOR_MUTATION").ok()?))
    }
}

#[cfg(feature = "mutations")]
pub use list::{Mutation, is_on, switch};
