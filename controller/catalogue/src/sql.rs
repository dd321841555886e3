//! All SQL statements of the catalogue. They are kept in one place so that they are easy to find, and so that
//! one test can prepare them all against the schema.

use crate::db::statements;

pub(crate) mod damage;
pub(crate) mod logins;
pub(crate) mod mirrors;
pub(crate) mod schedules;

statements! {
    pub(crate) CLUSTER = "SELECT id, created FROM cluster";
    pub(crate) INSERT_CLUSTER = "INSERT INTO cluster (one, id, created) VALUES (1, ?, ?)";
    pub(crate) FEATURE_VERSION = "SELECT level FROM cluster";
    pub(crate) SET_FEATURE_VERSION = "UPDATE cluster SET level = ?";
    pub(crate) REBALANCE = "SELECT rebalance_moves FROM cluster";
    pub(crate) SET_REBALANCE = "UPDATE cluster SET rebalance_moves = ?";

    pub(crate) ENGINE_ROLLOUT = "SELECT rollout FROM engine_rollout";
    pub(crate) SET_ENGINE_ROLLOUT = "INSERT OR REPLACE INTO engine_rollout VALUES (1, ?)";
    pub(crate) DELETE_ENGINE_ROLLOUT = "DELETE FROM engine_rollout";
    pub(crate) ENGINE_CHANGES = "SELECT c.*, COALESCE(v.name, c.volume) AS name FROM engine_changes c \
        LEFT JOIN volumes v ON v.id = c.volume ORDER BY position";
    pub(crate) ENGINE_CHANGES_ON = "SELECT volume, serial FROM engine_changes WHERE state = 'changing' AND node = ?";
    /// The parameter is a JSON list of volume IDs and node names.
    pub(crate) INSERT_ENGINE_CHANGES = "INSERT INTO engine_changes (position, volume, node, state) \
        SELECT key, value ->> 0, value ->> 1, 'pending' FROM json_each(?)";
    pub(crate) START_ENGINE_CHANGE = "UPDATE engine_changes SET state = 'changing', serial = ? WHERE position = ?";
    pub(crate) END_ENGINE_CHANGE = "UPDATE engine_changes SET state = ?, epoch = ?, reason = ? WHERE position = ?";
    pub(crate) TOUCH_CHANGING_ENGINES = "UPDATE nodes SET desired = ? \
        WHERE name IN (SELECT node FROM engine_changes WHERE state = 'changing')";
    pub(crate) DELETE_UNSTARTED_ENGINE_CHANGES = "DELETE FROM engine_changes WHERE state IN ('pending', 'skipped')";
    pub(crate) RESET_ENGINE_CHANGES = "UPDATE engine_changes SET state = 'pending'";
    pub(crate) DELETE_ENGINE_CHANGES = "DELETE FROM engine_changes";

    pub(crate) SIGNING_KEYS = "SELECT key, controller, retired FROM signers ORDER BY added, key";
    pub(crate) ADD_SIGNING_KEY = "INSERT INTO signers (key, controller, retired, added) VALUES (?, ?, 0, ?) \
        ON CONFLICT (key) DO UPDATE SET controller = excluded.controller, retired = 0, added = excluded.added";
    pub(crate) RETIRE_SIGNING_KEYS = "UPDATE signers SET retired = 1 WHERE controller = ?";
    /// Deletes the oldest retired keys. `?` is the number of retired keys to keep.
    pub(crate) TRIM_SIGNING_KEYS = "DELETE FROM signers WHERE retired = 1 AND key NOT IN \
        (SELECT key FROM signers WHERE retired = 1 ORDER BY added DESC, key LIMIT ?)";

    pub(crate) ADD_TOKEN = "INSERT INTO join_tokens (id, secret, role, name, expires, tenant, authority) \
        VALUES (?, ?, ?, ?, ?, ?, ?)";
    pub(crate) JOIN_TOKEN = "SELECT secret, role, name, expires, used_by, tenant FROM join_tokens WHERE id = ?";
    pub(crate) USE_TOKEN = "UPDATE join_tokens SET used_by = ? WHERE id = ?";
    pub(crate) DROP_OLD_TOKENS = "DELETE FROM join_tokens WHERE expires < ?";
    /// Deletes the join tokens of a role (`?1`) and name (`?2`), except the `?3` that expire last.
    pub(crate) TRIM_TOKENS = "DELETE FROM join_tokens WHERE role = ?1 AND name = ?2 AND id NOT IN \
        (SELECT id FROM join_tokens WHERE role = ?1 AND name = ?2 ORDER BY expires DESC, id LIMIT ?3)";
    pub(crate) DELETE_TOKENS = "DELETE FROM join_tokens WHERE role = ? AND name = ?";
    pub(crate) DELETE_ALL_TOKENS = "DELETE FROM join_tokens";
    pub(crate) API_TOKENS = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.name > ? ORDER BY t.name LIMIT ?";
    pub(crate) API_TOKEN = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.name = ?";
    pub(crate) API_TOKEN_BY_ID = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM api_tokens t WHERE t.id = ?";
    /// The parameters are a JSON list of networks, in order of preference, and the current time.
    pub(crate) API_TOKEN_BY_NETWORK = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM json_each(?) j CROSS JOIN source_networks n ON n.network = j.value \
        CROSS JOIN api_tokens t ON t.name = n.token ORDER BY j.key LIMIT 1";
    pub(crate) SOURCE_NETWORK_TOKEN = "SELECT token FROM source_networks WHERE network = ?";
    pub(crate) ADD_SOURCE_NETWORK = "INSERT INTO source_networks (network, token) VALUES (?, ?) ON CONFLICT DO NOTHING";
    pub(crate) COUNT_API_TOKENS = "SELECT COUNT(*) FROM api_tokens";
    pub(crate) ADD_API_TOKEN = "INSERT INTO api_tokens (name, id, secret, role, created, expires, tenant, authority, revision) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
    pub(crate) RENEW_API_TOKEN = "UPDATE api_tokens SET authority = ?1 WHERE name = ?2 AND authority IS NOT ?1";
    pub(crate) DELETE_API_TOKEN = "DELETE FROM api_tokens WHERE name = ?";
    pub(crate) TENANTS = "SELECT t.name, t.pools, t.most_bytes, t.most_volumes, t.most_snapshots, t.created, t.revision, \
        t.ceiling, COALESCE(v.count, 0) AS volumes, COALESCE(v.bytes, 0) AS bytes, COALESCE(s.count, 0) AS snapshots, \
        (SELECT COUNT(*) FROM nodes n WHERE n.tenant = t.name) AS nodes \
        FROM tenants t LEFT JOIN totals v ON v.kind = 'tenant' AND v.name = t.name \
        LEFT JOIN totals s ON s.kind = 'snapshots' AND s.name = t.name WHERE t.name > ? ORDER BY t.name LIMIT ?";
    pub(crate) TENANT = "SELECT t.name, t.pools, t.most_bytes, t.most_volumes, t.most_snapshots, t.created, t.revision, \
        t.ceiling, COALESCE(v.count, 0) AS volumes, COALESCE(v.bytes, 0) AS bytes, COALESCE(s.count, 0) AS snapshots, \
        (SELECT COUNT(*) FROM nodes n WHERE n.tenant = t.name) AS nodes \
        FROM tenants t LEFT JOIN totals v ON v.kind = 'tenant' AND v.name = t.name \
        LEFT JOIN totals s ON s.kind = 'snapshots' AND s.name = t.name WHERE t.name = ?";
    pub(crate) SET_TENANT = "INSERT INTO tenants (name, pools, most_bytes, most_volumes, most_snapshots, created, revision) VALUES (?, ?, ?, ?, ?, ?, ?) \
        ON CONFLICT (name) DO UPDATE SET pools = excluded.pools, most_bytes = excluded.most_bytes, \
        most_volumes = excluded.most_volumes, most_snapshots = excluded.most_snapshots, revision = excluded.revision";
    pub(crate) DELETE_TENANT = "DELETE FROM tenants WHERE name = ?";
    pub(crate) DELETE_TENANT_TOKENS = "DELETE FROM api_tokens WHERE tenant = ?";
    pub(crate) DELETE_TENANT_JOIN_TOKENS = "DELETE FROM join_tokens WHERE tenant = ?";
    pub(crate) ADD_AUDIT = "INSERT INTO audit (seq, time, who, origin, request, change, outcome) \
        SELECT COALESCE(MAX(seq), 0) + 1, ?, ?, ?, ?, ?, ? FROM audit";
    pub(crate) TRIM_AUDIT = "DELETE FROM audit WHERE seq <= (SELECT MAX(seq) FROM audit) - ?";
    pub(crate) TRIM_AUDIT_TO_COUNT = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit ORDER BY seq \
        LIMIT MAX(0, COALESCE((SELECT count FROM totals WHERE kind = 'audit'), 0) - ?))";
    pub(crate) TRIM_AUDIT_OF_CHANGE = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit WHERE change = ? \
        ORDER BY seq DESC LIMIT -1 OFFSET ?)";
    pub(crate) AUDIT_AFTER = "SELECT seq, time, who, origin, request, change, outcome FROM audit WHERE seq > ?1 \
        AND instr(lower(printf('%s %s %s %s %s', who, origin, request, change, outcome)), lower(?3)) \
        AND time >= ?4 AND (?5 = '' OR time <= ?5) ORDER BY seq LIMIT ?2";
    pub(crate) AUDIT_BEFORE = "SELECT seq, time, who, origin, request, change, outcome FROM audit WHERE seq < ?1 \
        AND instr(lower(printf('%s %s %s %s %s', who, origin, request, change, outcome)), lower(?3)) \
        AND time >= ?4 AND (?5 = '' OR time <= ?5) ORDER BY seq DESC LIMIT ?2";
    pub(crate) IDENTITY_KEY = "SELECT key FROM identities WHERE role = ? AND name = ?";
    pub(crate) JOINED_NODES = "SELECT name FROM identities WHERE role = 'node' ORDER BY name";
    pub(crate) SET_IDENTITY = "INSERT INTO identities (role, name, key, joined) VALUES (?, ?, ?, ?) \
        ON CONFLICT (role, name) DO UPDATE SET key = excluded.key, joined = excluded.joined";
    pub(crate) DELETE_IDENTITY = "DELETE FROM identities WHERE role = ? AND name = ?";
    pub(crate) DELETE_IDENTITY_OF_KEY = "DELETE FROM identities WHERE role = 'node' AND key = ?";

    pub(crate) TRUSTED_CAS = "SELECT certificate, bridge, since FROM authorities WHERE place IN (0, 1) ORDER BY place";
    pub(crate) NEXT_CA = "SELECT certificate FROM authorities WHERE place = -1";
    pub(crate) SET_NEXT_CA = "INSERT INTO authorities (place, certificate, since) VALUES (-1, ?, ?) \
        ON CONFLICT (place) DO UPDATE SET certificate = excluded.certificate, since = excluded.since";
    pub(crate) DELETE_NEXT_CA = "DELETE FROM authorities WHERE place = -1";
    pub(crate) IS_PREVIOUS_CA = "SELECT EXISTS (SELECT 1 FROM authorities WHERE place > 0 AND certificate = ?)";
    pub(crate) ADD_CA = "INSERT INTO authorities (place, certificate, bridge, since) VALUES (?, ?, ?, ?)";
    /// Deletes all CAs except the records of dropped ones.
    pub(crate) DELETE_CAS = "DELETE FROM authorities WHERE place <= 1";
    /// Marks the previous CA as dropped. `?` is the index of the log entry, which becomes the CA's `place`.
    pub(crate) DROP_PREVIOUS_CA = "UPDATE authorities SET place = ? WHERE place = 1";
    /// Removes the cross-signed certificate, which is not needed once the previous CA is dropped.
    pub(crate) DROP_CROSS_SIGNED = "UPDATE authorities SET bridge = NULL";
    pub(crate) REVOKED = "SELECT key FROM revoked ORDER BY key";
    pub(crate) REVOKE = "INSERT INTO revoked (key, added, tenant) VALUES (?, ?, ?) ON CONFLICT (key) DO UPDATE SET added = excluded.added";
    pub(crate) IS_REVOKED = "SELECT EXISTS (SELECT 1 FROM revoked WHERE key = ?)";
    pub(crate) MARK_KEY_EXPIRED = "UPDATE revoked SET expired = 1 WHERE key = ?";
    /// Keeps the newest `?2` keys of the expired nodes of tenant `?1`.
    pub(crate) TRIM_EXPIRED_KEYS = "DELETE FROM revoked WHERE key IN (SELECT key FROM revoked WHERE expired = 1 AND tenant = ?1 \
        ORDER BY added DESC, key LIMIT -1 OFFSET ?2)";
    pub(crate) RESTORE_KEY = "DELETE FROM revoked WHERE key = ?";
    /// Counts the revoked and active node keys of a tenant, or of the nodes without a tenant.
    pub(crate) COUNT_KEYS = "SELECT (SELECT COUNT(*) FROM revoked WHERE tenant IS ?1) + (SELECT COUNT(*) FROM identities i \
        JOIN nodes n ON n.name = i.name WHERE i.role = 'node' AND n.tenant IS ?1)";
    /// Deletes the keys that were revoked before a log entry.
    pub(crate) TRIM_REVOKED = "DELETE FROM revoked WHERE added < ?";
    pub(crate) API_TOKENS_PINNING_OTHER_CA = "SELECT name FROM api_tokens WHERE authority IS NOT ?1 AND (expires IS NULL OR expires > ?2) \
        ORDER BY name";
    pub(crate) TENANT_TOKENS_PINNING_OTHER_CA = "SELECT tenant FROM join_tokens WHERE tenant IS NOT NULL AND authority IS NOT ?1 \
        AND expires > ?2 ORDER BY tenant";

    /// Marks the desired state of every node as possibly changed.
    pub(crate) TOUCH_NODES = "UPDATE nodes SET desired = ?";
    pub(crate) TIMELINE = "SELECT COALESCE(history, id) AS history, generation, restored, unsettled FROM cluster";
    pub(crate) BEGIN_TIMELINE = "UPDATE cluster SET history = ?, generation = generation + 1, restored = ?, unsettled = 1";
    pub(crate) COMPLETE_RECOVERY = "UPDATE cluster SET unsettled = 0";
    pub(crate) MUST_RETAIN = "SELECT EXISTS (SELECT 1 FROM cluster WHERE unsettled = 1) \
        OR EXISTS (SELECT 1 FROM volumes WHERE doubt = 1)";
    pub(crate) MARK_ALL_UNVERIFIED = "UPDATE volumes SET doubt = 1, revision = ?";
    pub(crate) SET_UNVERIFIED = "UPDATE volumes SET doubt = ?, revision = ? WHERE id = ?";
    pub(crate) TOUCH_ALL = "UPDATE nodes SET desired = ?";

    pub(crate) NODES = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes ORDER BY name";
    pub(crate) NODE = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes WHERE name = ?";
    pub(crate) NODES_PAGE = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes WHERE name > ? ORDER BY name LIMIT ?";
    pub(crate) NODES_ONLINE = "SELECT name FROM nodes WHERE online = 1";
    pub(crate) INSERT_NODE = "INSERT INTO nodes (name, address, kind, properties, transports, desired, revision, tenant) \
        VALUES (?, ?, ?, ?, '[]', ?, ?, ?)";
    pub(crate) UPDATE_NODE = "UPDATE nodes SET address = ?, properties = ?, revision = ? WHERE name = ?";
    pub(crate) UPDATE_NODE_INFO = "UPDATE nodes SET data_address = ?, version = ?, boot_id = ?, transports = ?, rejoins = ?, \
        revision = ? WHERE name = ?";
    pub(crate) UPDATE_NODE_ONLINE = "UPDATE nodes SET online = ?, offline_since = ? WHERE name = ?";
    pub(crate) SET_NODE_EVACUATION = "UPDATE nodes SET leaving = ?, revision = ? WHERE name = ?";
    pub(crate) SET_NODE_CORDONED = "UPDATE nodes SET cordoned = ?, revision = ? WHERE name = ?";
    pub(crate) DELETE_NODE = "DELETE FROM nodes WHERE name = ?";
    /// Marks the desired state of one node as possibly changed.
    pub(crate) TOUCH_NODE = "UPDATE nodes SET desired = ? WHERE name = ?";
    /// Marks the desired state as possibly changed for every node that has attached a volume with a replica
    /// on node `?2`.
    pub(crate) TOUCH_OWNERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT v.owner FROM volumes v \
        JOIN replicas r ON r.volume = v.id WHERE r.node = ?2 AND v.owner IS NOT NULL \
        UNION SELECT g.node FROM guests g JOIN replicas r ON r.volume = g.volume WHERE r.node = ?2)";
    /// `?` is a JSON list of node names.
    pub(crate) DATA_ADDRESSES = "SELECT name, data_address FROM nodes \
        WHERE name IN (SELECT value FROM json_each(?)) AND data_address IS NOT NULL";
    /// `?1` is a JSON list of volume ids.
    pub(crate) NODES_OF_VOLUMES = "SELECT node, volume FROM replicas WHERE volume IN (SELECT value FROM json_each(?1)) \
        UNION ALL SELECT owner, id FROM volumes WHERE id IN (SELECT value FROM json_each(?1)) AND +owner IS NOT NULL \
        UNION ALL SELECT node, volume FROM guests WHERE volume IN (SELECT value FROM json_each(?1)) \
        UNION ALL SELECT DISTINCT c.node, s.volume FROM snapshots s CROSS JOIN snapshot_copies c ON c.snapshot = s.id \
        WHERE s.volume IN (SELECT value FROM json_each(?1))";
    pub(crate) DESIRED_SINCE = "SELECT name, desired FROM nodes WHERE desired > ?";
    pub(crate) NODE_POOLS = "SELECT COUNT(*) FROM pools WHERE node = ?";
    pub(crate) NODE_REPLICAS = "SELECT COUNT(*) FROM replicas WHERE node = ?";
    pub(crate) NODE_OWNED = "SELECT name FROM volumes WHERE owner = ?1 \
        OR id IN (SELECT volume FROM guests WHERE node = ?1 AND cut_off = 0) \
        ORDER BY name LIMIT 1";

    pub(crate) POOLS = "SELECT p.name, p.node, p.kind, p.dir, p.devices, p.adopt, p.tags, p.overprovision_milli, p.ready, p.revision, \
        p.errors, COALESCE(t.bytes, 0) AS promised, COALESCE(t.replicas, 0) AS replicas FROM pools p \
        LEFT JOIN pool_totals t ON t.node = p.node AND t.pool = p.name ORDER BY p.name, p.node";
    pub(crate) POOL = "SELECT p.name, p.node, p.kind, p.dir, p.devices, p.adopt, p.tags, p.overprovision_milli, p.ready, p.revision, \
        p.errors, COALESCE(t.bytes, 0) AS promised, COALESCE(t.replicas, 0) AS replicas FROM pools p \
        LEFT JOIN pool_totals t ON t.node = p.node AND t.pool = p.name WHERE p.name = ? AND p.node = ?";
    pub(crate) POOLS_ON = "SELECT name, kind, dir, devices, adopt, ready, replaced, revision FROM pools WHERE node = ? ORDER BY name";
    pub(crate) POOL_AT = "SELECT name FROM pools WHERE node = ? AND dir = ?";
    pub(crate) POOLS_UNREADY = "SELECT name, node, revision FROM pools WHERE ready = 0 ORDER BY node, name";
    pub(crate) INSERT_POOL = "INSERT INTO pools (name, node, kind, dir, devices, adopt, wipe, tags, overprovision_milli, ready, \
        revision) VALUES (?, ?, ?, ?, ?, ?, 0, ?, ?, 0, ?)";
    pub(crate) POOL_READY = "UPDATE pools SET ready = 1 WHERE name = ? AND node = ?";
    pub(crate) UPDATE_POOL = "UPDATE pools SET tags = ?, overprovision_milli = ?, revision = ? WHERE name = ? AND node = ?";
    pub(crate) POOL_CONDITIONS = "SELECT name, node, ready, failed_since FROM pools ORDER BY node, name";
    pub(crate) POOL_FAILED_SINCE = "SELECT failed_since FROM pools WHERE name = ? AND node = ?";
    pub(crate) SET_POOL_FAILED_SINCE = "UPDATE pools SET failed_since = ? WHERE name = ? AND node = ?";
    pub(crate) REPLACE_POOL = "UPDATE pools SET kind = ?, dir = ?, devices = ?, adopt = ?, revision = ?, ready = 0, \
        replaced = 1, failed_since = NULL, \
        errors = json_remove(errors, '$.errors', '$.repairs', '$.last', '$.announced') WHERE name = ? AND node = ?";
    pub(crate) MARK_REPLICAS_LOST = "UPDATE replicas SET lost = 1 WHERE pool = ? AND node = ? AND phase <> 'deleting'";
    pub(crate) LOST_REPLICAS = "SELECT volume, replica, node FROM replicas WHERE lost = 1";
    pub(crate) REPLICA_IS_LOST = "SELECT EXISTS (SELECT 1 FROM replicas WHERE volume = ? AND replica = ? AND lost = 1)";
    pub(crate) DELETE_POOL = "DELETE FROM pools WHERE name = ? AND node = ?";
    pub(crate) DELETE_NODE_POOLS = "DELETE FROM pools WHERE node = ?";

    pub(crate) CLASSES_PAGE = "SELECT c.name, c.replicas, c.pool, c.tags, c.transport, c.spread, c.together, c.scrub_days, c.revision, \
        c.sector_size, c.checksums, c.timeouts, c.locality, c.ceiling, COALESCE(t.count, 0) AS volumes FROM classes c \
        LEFT JOIN totals t ON t.kind = 'class' AND t.name = c.name WHERE c.name > ? ORDER BY c.name LIMIT ?";
    pub(crate) CLASS = "SELECT c.name, c.replicas, c.pool, c.tags, c.transport, c.spread, c.together, c.scrub_days, c.revision, \
        c.sector_size, c.checksums, c.timeouts, c.locality, c.ceiling, COALESCE(t.count, 0) AS volumes FROM classes c \
        LEFT JOIN totals t ON t.kind = 'class' AND t.name = c.name WHERE c.name = ?";
    pub(crate) INSERT_CLASS = "INSERT INTO classes (name, replicas, pool, tags, transport, spread, together, scrub_days, \
        sector_size, checksums, timeouts, locality, revision) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    pub(crate) UPDATE_CLASS = "UPDATE classes SET replicas = ?, pool = ?, tags = ?, transport = ?, spread = ?, together = ?, \
        scrub_days = ?, sector_size = ?, checksums = ?, timeouts = ?, locality = ?, revision = ? WHERE name = ?";
    /// Pins the volumes of a class to its current rules, unless they are pinned to earlier ones.
    pub(crate) PIN_CLASS = "UPDATE volumes SET pinned_class = ? WHERE class = ? AND pinned_class IS NULL";
    pub(crate) REVISE_CLASS_VOLUMES = "UPDATE volumes SET revision = ? WHERE class = ?";
    /// Marks the desired state as changed for every node that has attached a volume of class `?2`.
    pub(crate) TOUCH_CLASS_USERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT owner FROM volumes WHERE class = ?2 \
        UNION SELECT g.node FROM guests g JOIN volumes v ON v.id = g.volume WHERE v.class = ?2)";
    pub(crate) DELETE_CLASS = "DELETE FROM classes WHERE name = ?";

    pub(crate) VOLUME_ID = "SELECT id FROM volumes WHERE name = ?";
    pub(crate) VOLUME_IDS = "SELECT id FROM volumes ORDER BY name";
    pub(crate) VOLUME_IDS_PAGE = "SELECT id FROM volumes WHERE name > ? ORDER BY name LIMIT ?";
    pub(crate) VOLUME_IDS_OF = "SELECT id FROM volumes WHERE tenant = ? ORDER BY name";
    pub(crate) VOLUME_IDS_PAGE_OF = "SELECT id FROM volumes WHERE tenant = ? AND name > ? ORDER BY name LIMIT ?";
    pub(crate) VOLUME_IDS_ON = "SELECT volume FROM replicas WHERE node = ?1 UNION SELECT id FROM volumes WHERE owner = ?1 \
        UNION SELECT volume FROM guests WHERE node = ?1";
    pub(crate) VOLUME_IDS_ATTACHED_PAGE = "SELECT id FROM volumes v WHERE name > ? \
        AND (owner IS NOT NULL OR EXISTS (SELECT 1 FROM guests WHERE volume = v.id)) ORDER BY name LIMIT ?";
    /// The first `?1` volumes that users have attached, and one for each of the first `?1` nodes that has any.
    pub(crate) VOLUME_IDS_FIRST_IN_USE = "SELECT id FROM (SELECT id FROM volumes v \
        WHERE owner IS NOT NULL AND EXISTS (SELECT 1 FROM attachments WHERE volume = v.id AND purpose = 'user') \
        OR EXISTS (SELECT 1 FROM guests WHERE volume = v.id AND cut_off = 0) ORDER BY name LIMIT ?1) \
        UNION SELECT id FROM (SELECT COALESCE( \
        (SELECT v.id FROM volumes v JOIN attachments a ON a.volume = v.id WHERE v.owner = n.name AND a.purpose = 'user'), \
        (SELECT volume FROM guests WHERE node = n.name AND cut_off = 0)) AS id \
        FROM nodes n WHERE id IS NOT NULL ORDER BY n.name LIMIT ?1)";
    pub(crate) VOLUME_IDS_SECONDARY_PENDING = "SELECT DISTINCT g.volume FROM guests g JOIN volumes v ON v.id = g.volume \
        WHERE g.detaching = 1 OR g.cut_off <> 0 OR v.owner IS NULL";
    /// Detached volumes that may need an offline resync.
    pub(crate) VOLUME_IDS_NEEDING_RESYNC = "SELECT id FROM volumes WHERE clean = 0 AND owner IS NULL \
        UNION SELECT r.volume FROM replicas r JOIN volumes v ON v.id = r.volume \
        WHERE (r.in_sync = 0 OR r.leaving = 1) AND v.owner IS NULL";
    /// Detached volumes with a snapshot waiting to be created.
    pub(crate) VOLUME_IDS_SNAPSHOT_PENDING = "SELECT s.volume FROM snapshots s INDEXED BY snapshots_moving \
        JOIN volumes v ON v.id = s.volume \
        WHERE s.phase NOT IN ('ready', 'failed') AND s.phase = 'creating' AND v.owner IS NULL";
    /// Detached volumes with a running scrub.
    pub(crate) VOLUME_IDS_SCRUBBING = "SELECT s.volume FROM scrubs s JOIN volumes v ON v.id = s.volume \
        WHERE s.phase = 'running' AND v.owner IS NULL";
    pub(crate) VOLUME_IDS_SCRUB_RUNNING = "SELECT volume FROM scrubs WHERE phase = 'running'";
    /// The verifiable volumes whose scrub is due at about the time `?1`, longest due first. `?2` is the default
    /// interval in days, and `?3` a JSON list of nodes whose volumes are left out.
    pub(crate) VOLUME_IDS_SCRUB_DUE = "SELECT id FROM (SELECT v.id, v.name, v.checksums, COALESCE(c.scrub_days, ?2) AS days, \
        MAX(julianday(v.created), COALESCE(julianday(s.begun), 0)) AS last FROM volumes v \
        LEFT JOIN classes c ON c.name = v.class LEFT JOIN scrubs s ON s.volume = v.id WHERE s.phase IS NOT 'running') d \
        WHERE days > 0 AND last + days <= julianday(?1) + 0.001 AND (SELECT (COUNT(*) > 1 OR d.checksums IS 'on') \
        AND NOT MAX(in_sync = 0 OR node IN (SELECT value FROM json_each(?3))) FROM replicas WHERE volume = d.id) \
        ORDER BY last, name";
    pub(crate) VOLUME_IDS_MAINTENANCE = "SELECT volume FROM attachments WHERE purpose = 'healing'";
    pub(crate) VOLUME_IDS_DETACHING = "SELECT volume FROM attachments WHERE detaching = 1";
    pub(crate) VOLUME_IDS_REMOVAL_PENDING = "SELECT DISTINCT volume FROM replicas WHERE leaving = 1";
    pub(crate) VOLUME_IDS_REPLACED = "SELECT DISTINCT volume FROM replicas WHERE replaces IS NOT NULL AND in_sync = 1";
    pub(crate) VOLUME_IDS_MOVING = "SELECT DISTINCT volume FROM replicas WHERE replaces IS NOT NULL";
    pub(crate) VOLUME_IDS_NOT_LOCAL = "SELECT id FROM volumes v WHERE owner IN (SELECT node FROM pools) \
        AND COALESCE(json_extract(v.properties, '$.\"stor/locality\"') = 'best-effort', \
        (SELECT c.locality FROM classes c WHERE c.name = v.class), 0) \
        AND NOT EXISTS (SELECT 1 FROM replicas r WHERE r.volume = v.id AND r.node = v.owner)";
    pub(crate) VOLUME_IDS_GROWING = "SELECT id FROM volumes WHERE grow_to IS NOT NULL";
    pub(crate) VOLUME_IDS_UNVERIFIED = "SELECT id FROM volumes WHERE doubt = 1 ORDER BY name";
    /// Volumes with a deferred deletion and no remaining live snapshot.
    pub(crate) VOLUME_IDS_READY_FOR_DELETION = "SELECT v.id FROM volumes v WHERE v.retired = 1 AND v.phase = 'available' AND NOT EXISTS (\
        SELECT 1 FROM snapshots s WHERE s.volume = v.id AND s.phase IN ('creating', 'taken', 'ready'))";
    pub(crate) SET_PROTECTED = "UPDATE volumes SET protected = ?, revision = ? WHERE id = ?";
    pub(crate) DEFER_VOLUME_DELETION = "UPDATE volumes SET retired = 1, revision = ? WHERE id = ?";
    /// `?` is a JSON list of ids.
    pub(crate) VOLUMES = "SELECT v.id, v.name, v.phase, v.size, v.epoch, v.config, v.owner, v.clean, v.clean_before, \
        v.lineage, v.min_in_sync, v.class, v.wish, v.created, v.revision, v.doubt, v.grow_to, \
        COALESCE((SELECT c.timeouts FROM classes c WHERE c.name = v.class), '{}') AS timeouts, \
        COALESCE((SELECT c.ceiling FROM classes c WHERE c.name = v.class), '{}') AS class_ceiling, \
        COALESCE((SELECT t.ceiling FROM tenants t WHERE t.name = v.tenant), '{}') AS tenant_ceiling, \
        COALESCE(json_extract(v.properties, '$.\"stor/locality\"') = 'best-effort', \
        (SELECT c.locality FROM classes c WHERE c.name = v.class), 0) AS locality, \
        (SELECT json_group_array(json_object('snapshot', k.snapshot, 'name', n.name, 'replica', k.replica, \
        'node', c.node, 'run', k.run, 'rate', k.rate, 'state', json_object('damaged', k.damaged, \
        'pending', json(IIF(k.pending, 'true', 'false')), 'offsets', json(k.offsets)))) FROM snapshot_checks k \
        CROSS JOIN snapshot_copies c ON c.snapshot = k.snapshot AND c.replica = k.replica \
        CROSS JOIN snapshots n ON n.id = k.snapshot WHERE k.volume = v.id AND c.phase = 'ready') AS snapshot_checks, \
        (SELECT json_group_object(CAST(r.replica AS TEXT), p.errors ->> 'errors') FROM replicas r \
        CROSS JOIN pools p ON p.name = r.pool AND p.node = r.node \
        WHERE r.volume = v.id AND p.errors <> '{}' AND p.errors ->> 'errors' > 0) AS pool_errors, \
        v.checksums, v.damage, s.accept, s.last_copy, s.repaired_snapshots, s.unverified_snapshots, \
        (SELECT g.name FROM targets g WHERE g.volume = v.id) AS target, \
        COALESCE(v.restore, 'null') AS restore, EXISTS (SELECT 1 FROM mirrors WHERE volume = v.id AND standby) AS standby, \
        v.format, v.pinned_class, v.min_in_sync_explicit, v.min_in_sync_target, \
        v.blank, v.retired, v.protected, v.former IS NOT NULL AS goes_back, v.properties, v.most_requests, v.most_bytes, a.transport, a.read_only, a.purpose, a.detaching, a.shared, a.number, \
        s.run, s.phase AS scrub_phase, s.scheduled, s.mend, s.prefer, s.rate, s.cursor, s.reports, s.found, s.chosen, s.mended, \
        s.remaining, s.begun, s.ended, s.completed, s.open, s.open_bad, s.unreadable, s.inherited, \
        EXISTS (SELECT 1 FROM transfers t WHERE t.volume = v.id AND t.snapshot IS NULL) AS has_import \
        FROM volumes v LEFT JOIN attachments a ON a.volume = v.id LEFT JOIN scrubs s ON s.volume = v.id \
        WHERE v.id IN (SELECT value FROM json_each(?)) ORDER BY v.name";
    /// `?` is a JSON list of volume ids.
    pub(crate) REPLICAS = "SELECT volume, replica, node, pool, phase, in_sync, joined, since, reason, leaving, milestone, replaces FROM replicas \
        WHERE volume IN (SELECT value FROM json_each(?)) ORDER BY volume, replica";
    /// Replicas that are being created or deleted. Includes tombstones that are not held, which a node treats
    /// like any replica to delete.
    pub(crate) REPLICAS_PENDING = "SELECT volume, replica, node, phase FROM replicas INDEXED BY replicas_moving \
        WHERE phase <> 'ready' \
        UNION ALL SELECT volume, replica, node, 'deleting' FROM tombstones WHERE held = 0 ORDER BY volume, replica";
    pub(crate) INSERT_VOLUME = "INSERT INTO volumes (id, name, phase, size, epoch, config, owner, clean, clean_before, \
        lineage, min_in_sync, class, wish, created, revision, tenant, blank) \
        VALUES (?, ?, 'creating', ?, 0, 0, NULL, 1, 1, ?, ?, ?, ?, ?, ?, ?, ?)";
    pub(crate) SET_VOLUME_FORMAT = "UPDATE volumes SET format = ?, revision = ? WHERE id = ?";
    pub(crate) SET_UNFORMATTED = "UPDATE volumes SET blank = ?, revision = ? WHERE id = ?";
    /// Marks all volumes as initialized after a restore, because they may have been used since the backup.
    pub(crate) MARK_VOLUMES_INITIALIZED = "UPDATE volumes SET blank = 0";
    pub(crate) MARK_SNAPSHOTS_INITIALIZED = "UPDATE snapshots SET blank = 0";
    /// Marks a snapshot that was just taken as unformatted if its volume still is.
    pub(crate) INHERIT_UNFORMATTED = "UPDATE snapshots SET blank = COALESCE((SELECT v.blank FROM volumes v WHERE v.id = snapshots.volume), 0) \
        WHERE id = ?";
    pub(crate) VOLUME_NAME = "SELECT name FROM volumes WHERE id = ?";
    pub(crate) SNAPSHOT_LABEL = "SELECT volume_name || '@' || name FROM snapshots WHERE id = ?";
    pub(crate) SNAPSHOT_IS_UNFORMATTED = "SELECT blank FROM snapshots WHERE id = ?";
    pub(crate) SET_VOLUME_PROPERTIES = "UPDATE volumes SET properties = ?, revision = ? WHERE id = ?";
    pub(crate) SET_CLASS = "UPDATE volumes SET class = ?, wish = ?, pinned_class = NULL, revision = ? WHERE id = ?";
    pub(crate) SET_VOLUME_SPEC = "UPDATE volumes SET wish = ? WHERE id = ?";
    pub(crate) SET_MIN_IN_SYNC_POLICY = "UPDATE volumes SET min_in_sync_explicit = ?, min_in_sync_target = ? WHERE id = ?";
    pub(crate) SET_LIMITS = "UPDATE volumes SET most_requests = ?, most_bytes = ?, revision = ? WHERE id = ?";
    pub(crate) UPDATE_VOLUME_ROW = "UPDATE volumes SET size = ?, epoch = ?, config = ?, owner = ?, clean = ?, \
        clean_before = ?, lineage = ?, min_in_sync = ?, revision = ? WHERE id = ?";
    /// Inserts an adopted volume that the catalogue did not know.
    pub(crate) INSERT_ADOPTED = "INSERT INTO volumes (id, name, phase, size, epoch, config, owner, clean, clean_before, \
        lineage, min_in_sync, wish, created, revision, tenant) \
        VALUES (?, ?, 'available', ?, 0, 0, NULL, 0, 0, ?, ?, ?, ?, ?, ?)";
    pub(crate) DELETE_REPLICAS = "DELETE FROM replicas WHERE volume = ?";
    pub(crate) INSERT_ADOPTED_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined, reason) \
        VALUES (?, ?, ?, ?, 'ready', ?, ?, ?)";
    /// Sets the phase. Any phase other than `creating` discards the state that was saved to undo a rollback.
    pub(crate) UPDATE_VOLUME_PHASE = "UPDATE volumes SET phase = ?1, revision = ?2, \
        former = CASE ?1 WHEN 'creating' THEN former END WHERE id = ?3";
    pub(crate) SET_PREVIOUS_STATE = "UPDATE volumes SET former = ? WHERE id = ?";
    pub(crate) PREVIOUS_STATE = "SELECT former FROM volumes WHERE id = ?";
    pub(crate) DELETE_VOLUME = "DELETE FROM volumes WHERE id = ?";
    pub(crate) INSERT_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined) \
        VALUES (?, ?, ?, ?, 'creating', 1, 0)";
    pub(crate) INSERT_UNSYNCED_REPLICA = "INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined, reason, \
        replaces) VALUES (?, ?, ?, ?, 'creating', 0, NULL, 'new', ?)";
    /// The next replica number, which is higher than any that the volume has ever used.
    pub(crate) NEXT_REPLICA = "SELECT MAX(v.numbers, COALESCE((SELECT MAX(replica) + 1 FROM replicas WHERE volume = v.id), 0), \
        COALESCE((SELECT MAX(replica) + 1 FROM tombstones WHERE volume = v.id), 0)) FROM volumes v WHERE v.id = ?";
    pub(crate) SET_NUMBERS = "UPDATE volumes SET numbers = MAX(numbers, ?) WHERE id = ?";
    pub(crate) SET_REPLACES = "UPDATE replicas SET replaces = ? WHERE volume = ? AND replica = ?";
    pub(crate) REDIRECT_REPLACES = "UPDATE replicas SET replaces = ? WHERE volume = ? AND replaces = ?";
    pub(crate) SET_GROW_TO = "UPDATE volumes SET grow_to = ?, revision = ? WHERE id = ?";
    pub(crate) NOTE_CANCELLED_SIZE = "UPDATE volumes SET cancelled_size = MAX(COALESCE(cancelled_size, 0), grow_to) WHERE id = ?";
    pub(crate) CANCELLED_SIZES = "SELECT name, cancelled_size FROM volumes WHERE cancelled_size > size";
    pub(crate) UPDATE_REPLICA = "UPDATE replicas SET in_sync = ?, joined = ?, since = ?, reason = ?, leaving = ?, milestone = ? \
        WHERE volume = ? AND replica = ?";
    pub(crate) SET_EJECTED_AT = "UPDATE replicas SET ejected_at = ? WHERE volume = ? AND replica = ?";
    pub(crate) EJECTED_AT = "SELECT ejected_at FROM replicas WHERE volume = ? AND replica = ?";
    pub(crate) UPDATE_REPLICA_PHASE = "UPDATE replicas SET phase = ? WHERE volume = ? AND replica = ?";
    pub(crate) UPDATE_REPLICA_PHASES = "UPDATE replicas SET phase = ? WHERE volume = ?";
    pub(crate) DELETE_REPLICA = "DELETE FROM replicas WHERE volume = ? AND replica = ?";

    pub(crate) TOMBSTONES = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held FROM tombstones \
        ORDER BY volume, replica";
    pub(crate) TOMBSTONES_ON = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held FROM tombstones \
        WHERE node = ? ORDER BY volume, replica";
    pub(crate) TOMBSTONE = "SELECT volume, replica, name, node, pool, size, lineage, allocated, deleted, held FROM tombstones \
        WHERE volume = ? AND replica = ?";
    pub(crate) INSERT_TOMBSTONE = "INSERT INTO tombstones (volume, replica, name, node, pool, size, lineage, allocated, deleted) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
    /// Holds the tombstones of the volume's current ready replicas.
    pub(crate) HOLD_TOMBSTONES = "UPDATE tombstones SET held = 1 WHERE volume = ?1 \
        AND replica IN (SELECT replica FROM replicas WHERE volume = ?1 AND phase = 'ready')";
    pub(crate) RELEASE_TOMBSTONES = "UPDATE tombstones SET held = 0 WHERE volume = ? AND held = 1 RETURNING node";
    pub(crate) DELETE_TOMBSTONE = "DELETE FROM tombstones WHERE volume = ? AND replica = ?";

    pub(crate) SNAPSHOT_IDS = "SELECT id FROM snapshots ORDER BY queued, id";
    pub(crate) SNAPSHOT_IDS_PENDING = "SELECT id FROM snapshots WHERE phase NOT IN ('ready', 'failed') \
        UNION SELECT snapshot FROM snapshot_copies WHERE phase <> 'ready'";
    /// Ready snapshots whose replicas do not match the volume's: an in-sync replica lacks a snapshot replica,
    /// or a pool without a volume replica has one. `?` is a JSON list of volume ids.
    pub(crate) SNAPSHOT_IDS_MISPLACED = "SELECT s.id FROM snapshots s WHERE s.volume IN (SELECT value FROM json_each(?)) \
        AND s.phase = 'ready' AND (s.clone IS NULL AND EXISTS (SELECT 1 FROM replicas r WHERE r.volume = s.volume \
        AND r.phase = 'ready' AND r.in_sync = 1 AND r.leaving = 0 AND NOT EXISTS ( \
            SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.node = r.node AND c.pool = r.pool \
            AND c.phase = 'ready')) \
        OR EXISTS (SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.phase <> 'deleting' AND (c.outdated OR NOT EXISTS ( \
            SELECT 1 FROM replicas r WHERE r.volume = s.volume AND r.node = c.node AND r.pool = c.pool \
            AND r.phase <> 'deleting'))))";
    /// Snapshots with a replica on node `?1`. `?2` is a pool, or NULL for all pools.
    pub(crate) SNAPSHOT_IDS_AT = "SELECT DISTINCT snapshot FROM snapshot_copies WHERE node = ?1 AND (?2 IS NULL OR pool = ?2)";
    pub(crate) SNAPSHOT_IDS_OF = "SELECT id FROM snapshots WHERE volume = ?";
    /// `?` is a JSON list of volume ids.
    pub(crate) SNAPSHOT_IDS_OF_ANY = "SELECT id FROM snapshots WHERE volume IN (SELECT value FROM json_each(?))";
    /// The parameters are a range of volume names, the cursor, a tenant or NULL, a node or NULL, and the limit.
    pub(crate) SNAPSHOT_IDS_PAGE = "SELECT id FROM snapshots s WHERE volume_name BETWEEN ?1 AND ?2 \
        AND printf('%s %020d %s', volume_name, queued, id) > ?3 AND (?4 IS NULL OR tenant = ?4) \
        AND (?5 IS NULL OR EXISTS (SELECT 1 FROM snapshot_copies WHERE snapshot = s.id AND +node = ?5)) \
        ORDER BY volume_name, queued, id LIMIT ?6";
    pub(crate) SNAPSHOT_IDS_NAMED = "SELECT id FROM snapshots WHERE volume_name = ?";
    pub(crate) SNAPSHOT_IDS_ON = "SELECT snapshot FROM snapshot_copies WHERE node = ?1 \
        UNION SELECT s.id FROM snapshots s JOIN volumes v ON v.id = s.volume WHERE v.owner = ?1";
    /// Temporary snapshots for clones that are ready or have failed.
    pub(crate) SNAPSHOT_IDS_CLONES = "SELECT id FROM snapshots WHERE clone IS NOT NULL AND phase IN ('ready', 'failed')";
    pub(crate) SET_CLONE = "UPDATE snapshots SET clone = ? WHERE id = ?";
    pub(crate) SET_CLONE_CREATED = "UPDATE snapshots SET clone_made = 1 WHERE id = ?";
    pub(crate) SET_CLONE_OF = "UPDATE volumes SET clone_of = ? WHERE id = ?";
    pub(crate) CLONE_OF = "SELECT clone_of FROM volumes WHERE id = ?";
    pub(crate) SNAPSHOT_IDS_IN_GROUP = "SELECT id FROM snapshots WHERE batch = ?";
    /// `?` is a JSON list of ids.
    pub(crate) SNAPSHOTS = "SELECT s.id, s.volume, s.volume_name, s.name, s.size, s.phase, s.reason, s.batch, s.go, s.queued, \
        s.freeze, s.created, s.revision, s.clone, s.clone_made, s.mismatches, s.lost, s.repeated, s.tenant, \
        (SELECT COUNT(*) FROM snapshots b WHERE b.batch = s.batch) AS batch_size \
        FROM snapshots s WHERE s.id IN (SELECT value FROM json_each(?)) ORDER BY s.queued, s.id";
    /// `?` is a JSON list of ids.
    pub(crate) SNAPSHOT_REPLICAS = "SELECT snapshot, replica, node, pool, phase, is_copy, outdated, COALESCE(pending, 0) AS pending, \
        COALESCE(damaged, 0) AS damaged, COALESCE(offsets, '[]') AS offsets \
        FROM snapshot_copies LEFT JOIN snapshot_checks USING (snapshot, replica) \
        WHERE snapshot IN (SELECT value FROM json_each(?)) ORDER BY snapshot, replica";
    pub(crate) INSERT_SNAPSHOT = "INSERT INTO snapshots (id, volume, volume_name, name, size, phase, reason, batch, go, queued, \
        created, revision, tenant) VALUES (?, ?, ?, ?, ?, 'creating', '', ?, 0, ?, ?, ?, ?)";
    pub(crate) INSERT_SNAPSHOT_REPLICA = "INSERT INTO snapshot_copies (snapshot, replica, node, pool, phase) \
        VALUES (?, ?, ?, ?, 'creating')";
    pub(crate) UPDATE_SNAPSHOT = "UPDATE snapshots SET phase = ?, reason = ?, revision = ? WHERE id = ?";
    /// Preserves the replicas of unfinished snapshots after a restore. They may have been completed since the
    /// backup, so they must not be created again.
    pub(crate) KEEP_SNAPSHOT_REPLICAS = "UPDATE snapshot_copies SET phase = 'ready' WHERE phase = 'creating' \
        AND snapshot IN (SELECT id FROM snapshots WHERE phase IN ('creating', 'taken'))";
    pub(crate) FAIL_SNAPSHOTS = "UPDATE snapshots SET phase = 'failed', reason = ?, revision = ? \
        WHERE phase IN ('creating', 'taken')";
    pub(crate) SET_SNAPSHOT_FREEZE = "UPDATE snapshots SET freeze = ?, revision = ? WHERE id = ?";
    pub(crate) COMMIT_SNAPSHOTS = "UPDATE snapshots SET go = 1, revision = ? WHERE batch = ?";
    pub(crate) UPDATE_SNAPSHOT_REPLICA = "UPDATE snapshot_copies SET phase = ? WHERE snapshot = ? AND replica = ?";
    pub(crate) DELETE_SNAPSHOT_REPLICA = "DELETE FROM snapshot_copies WHERE snapshot = ? AND replica = ?";
    pub(crate) DELETE_SNAPSHOT = "DELETE FROM snapshots WHERE id = ?";
    /// Counts the snapshot replicas on node `?1`. `?2` is a pool, or NULL for all pools.
    pub(crate) COUNT_SNAPSHOT_REPLICAS = "SELECT COUNT(*) FROM snapshot_copies WHERE node = ?1 AND (?2 IS NULL OR pool = ?2)";
    pub(crate) DELETE_SNAPSHOT_REPLICAS_ON = "DELETE FROM snapshot_copies WHERE node = ?1 AND (?2 IS NULL OR pool = ?2)";
    /// A replica waits only for a check that was requested by then, or a stream of clones would starve it.
    pub(crate) SOURCES_ON = "SELECT volume, replica, source_snapshot, source_volume, source_replica, EXISTS (SELECT 1 \
        FROM snapshot_checks k WHERE k.snapshot = source_snapshot AND k.replica = source_replica AND k.pending \
        AND k.rate = 0 AND k.run <= (SELECT revision FROM volumes WHERE id = r.volume)) AS awaits_check \
        FROM replicas r INDEXED BY replicas_source WHERE node = ? AND phase = 'creating' AND source_snapshot IS NOT NULL";
    pub(crate) SOURCE_USERS = "SELECT COUNT(*) FROM replicas WHERE phase = 'creating' AND source_snapshot = ?";
    /// Counts by pool the replicas of the volumes that were restored from a snapshot or cloned from its
    /// volume. Replicas that are being replaced are excluded.
    pub(crate) CLONES_BY_POOL = "SELECT r.node, r.pool, COUNT(*) FROM volumes v JOIN replicas r ON r.volume = v.id \
        WHERE (v.source = ? OR v.clone_of = ?) AND r.phase <> 'deleting' \
        AND NOT EXISTS (SELECT 1 FROM replicas n WHERE n.volume = r.volume AND n.replaces = r.replica) \
        GROUP BY r.node, r.pool";
    pub(crate) SET_SOURCE = "UPDATE replicas SET source_snapshot = ?, source_volume = ?, source_replica = ? \
        WHERE volume = ? AND replica = ?";
    pub(crate) SET_VOLUME_SOURCE = "UPDATE volumes SET source = ? WHERE id = ?";
    pub(crate) VOLUME_SOURCE = "SELECT source FROM volumes WHERE id = ?";
    pub(crate) SET_ATTACHMENT = "INSERT INTO attachments (volume, transport, read_only, purpose, detaching, shared, number) \
        VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (volume) DO UPDATE SET transport = excluded.transport, \
        read_only = excluded.read_only, purpose = excluded.purpose, detaching = excluded.detaching, \
        shared = excluded.shared, number = excluded.number";
    /// Stores the attachment of an engine that an adoption found running. An existing attachment keeps its
    /// `shared` flag and its number.
    pub(crate) SET_ADOPTED_ATTACHMENT = "INSERT INTO attachments (volume, transport, read_only, purpose, detaching, number) \
        VALUES (?1, ?2, ?3, ?4, 0, COALESCE(?5, 0)) ON CONFLICT (volume) DO UPDATE SET transport = ?2, \
        read_only = ?3, purpose = ?4, detaching = 0, number = COALESCE(?5, number)";
    /// `?` is a JSON list of volume ids.
    pub(crate) SECONDARIES = "SELECT volume, node, number, transport, read_only, detaching, cut_off FROM guests \
        WHERE volume IN (SELECT value FROM json_each(?)) ORDER BY volume, node";
    pub(crate) ADD_SECONDARY = "INSERT INTO guests (volume, node, number, transport, read_only, detaching) VALUES (?, ?, ?, ?, ?, 0)";
    /// Counts the volumes that users have attached on node `?1`, excluding volume `?2`.
    pub(crate) COUNT_OTHERS_ON = "SELECT COUNT(*) FROM (\
        SELECT v.id FROM volumes v JOIN attachments a ON a.volume = v.id WHERE v.owner = ?1 AND a.purpose = 'user' \
        UNION SELECT volume FROM guests WHERE node = ?1) WHERE id <> ?2";
    pub(crate) MARK_SECONDARY_DETACHING = "UPDATE guests SET detaching = 1 WHERE volume = ? AND node = ?";
    /// Lists a secondary or the previous primary as fenced.
    pub(crate) MARK_FENCED = "INSERT INTO guests (volume, node, number, transport, read_only, detaching, cut_off) VALUES (?, ?, ?, ?, ?, 1, ?) \
        ON CONFLICT (volume, node) DO UPDATE SET detaching = 1, cut_off = excluded.cut_off";
    pub(crate) DELETE_SECONDARY = "DELETE FROM guests WHERE volume = ? AND node = ?";
    pub(crate) WITHDRAW_DETACH = "UPDATE attachments SET detaching = 0 WHERE volume = ? AND number = ?";
    pub(crate) WITHDRAW_SECONDARY_DETACH = "UPDATE guests SET detaching = 0 WHERE volume = ? AND number = ?";
    pub(crate) MARK_DETACHING = "UPDATE attachments SET detaching = 1 WHERE volume = ?";
    pub(crate) DELETE_ATTACHMENT = "DELETE FROM attachments WHERE volume = ?";

    pub(crate) BEGIN_SCRUB = "INSERT INTO scrubs (volume, run, phase, scheduled, mend, prefer, rate, cursor, reports, found, chosen, \
        mended, remaining, begun, open, open_bad, inherited, accept) \
        VALUES (?, 1, 'running', ?, ?, ?, ?, 0, 0, 0, 0, 0, 0, ?, 0, 0, ?, ?) \
        ON CONFLICT (volume) DO UPDATE SET run = run + 1, phase = 'running', scheduled = excluded.scheduled, \
        mend = excluded.mend, prefer = excluded.prefer, rate = excluded.rate, cursor = 0, reports = 0, found = 0, chosen = 0, mended = 0, \
        accept = excluded.accept, last_copy = 0, repaired_snapshots = 0, unverified_snapshots = 0, \
        remaining = 0, unreadable = 0, inherited = excluded.inherited, begun = excluded.begun, ended = NULL";
    pub(crate) CHANGE_SCRUB = "UPDATE scrubs SET mend = ?, prefer = ?, rate = ?, accept = ?, scheduled = 0 WHERE volume = ?";
    /// Adds a scrub report. The parameters are the cursor, six extent counts (found, resolved without a
    /// majority, repaired, not repaired, only unreadable, with one good copy) and the volume.
    pub(crate) SCRUB_REPORTED = "UPDATE scrubs SET cursor = ?1, reports = reports + 1, found = found + ?2, chosen = chosen + ?3, \
        mended = mended + ?4, remaining = remaining + ?5, open = open + ?2, open_bad = MIN(open + ?2, open_bad + ?3 + ?5), \
        unreadable = CASE WHEN inherited IS NULL THEN 0 ELSE unreadable + ?6 END, last_copy = last_copy + ?7 \
        WHERE volume = ?8";
    /// Ends a scrub. If it completed without findings, earlier findings no longer need an acknowledgement.
    pub(crate) END_SCRUB = "UPDATE scrubs SET phase = ?1, ended = ?2, \
        completed = CASE ?1 WHEN 'complete' THEN ?2 ELSE completed END, \
        open = CASE WHEN ?1 = 'complete' AND found = 0 THEN 0 ELSE open END, \
        open_bad = CASE WHEN ?1 = 'complete' AND found = 0 THEN 0 ELSE open_bad END WHERE volume = ?3";
    pub(crate) CLOSE_FINDINGS = "UPDATE scrubs SET open = 0, open_bad = 0 WHERE volume = ?";
    pub(crate) DELETE_SCRUB = "DELETE FROM scrubs WHERE volume = ?";

    pub(crate) SET_CHECKSUMS = "UPDATE volumes SET checksums = ?, revision = ? WHERE id = ?";
    /// After a restore, no replica loses its checksums: a user may have turned them on again since the backup.
    pub(crate) FORGET_CHECKSUMS_OFF = "UPDATE volumes SET checksums = NULL WHERE checksums = 'off'";
    pub(crate) VOLUME_IDS_CONVERTING = "SELECT id FROM volumes v WHERE checksums = 'converting' \
        AND NOT EXISTS (SELECT 1 FROM attachments WHERE volume = v.id AND purpose = 'user') LIMIT 256";

    /// `?1` is a name, or NULL for all schedules.
    pub(crate) SCHEDULES = "SELECT id, name, spec, created, revision, COALESCE(run, 'null') AS run, cursor, replanned, \
        (SELECT substr(id, -4) FROM cluster, mirrors WHERE remote = spec ->> 'remote' AND standby = 0) AS site FROM schedules \
        WHERE ?1 IS NULL OR name = ?1 ORDER BY name";
    pub(crate) SCHEDULE = "SELECT id, name, spec, created, revision, COALESCE(run, 'null') AS run, cursor, replanned, \
        (SELECT substr(id, -4) FROM cluster, mirrors WHERE remote = spec ->> 'remote' AND standby = 0) AS site FROM schedules \
        WHERE id = ?";
    pub(crate) INSERT_SCHEDULE = "INSERT INTO schedules (id, name, spec, created, revision) VALUES (?, ?, ?, ?, ?)";
    pub(crate) DELETE_SCHEDULE = "DELETE FROM schedules WHERE id = ?";
    pub(crate) START_SCHEDULE_RUN = "UPDATE schedules SET run = ?, cursor = '' WHERE id = ?";
    pub(crate) SET_SCHEDULE_CURSOR = "UPDATE schedules SET cursor = ? WHERE id = ?";
    /// The parameters are the cursor, a class, a JSON object of required properties, the limit, a volume name, and
    /// the key and value of the property that adds a volume. Two of class, properties and volume name are NULL.
    pub(crate) SCHEDULE_VOLUMES = "SELECT v.name FROM volumes v WHERE v.name > ?1 AND v.retired = 0 \
        AND (v.phase = 'available' OR v.phase = 'creating' AND v.former IS NOT NULL) \
        AND (v.class = ?2 OR ?3 IS NOT NULL AND NOT EXISTS (SELECT 1 FROM json_each(?3) w WHERE NOT EXISTS (\
        SELECT 1 FROM json_each(v.properties) p WHERE p.key = w.key AND p.value = w.value)) \
        OR EXISTS (SELECT 1 FROM json_each(v.properties) p WHERE p.key = ?6 AND p.value = ?7)) \
        UNION SELECT ?5 WHERE ?5 > ?1 ORDER BY 1 LIMIT ?4";
    /// Whether volume `?1` has a snapshot named `?2`, and whether it has an unfinished one of schedule `?3`.
    pub(crate) SCHEDULED_SNAPSHOT_CONFLICTS = "SELECT \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND name = ?2 AND phase <> 'deleting'), \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND schedule = ?3 AND phase IN ('creating', 'taken'))";
    pub(crate) OWN_SNAPSHOT = "UPDATE snapshots SET schedule = ?, planned = ?, prune_pending = 1 WHERE id = ?";
    pub(crate) DISOWN_SNAPSHOTS = "UPDATE snapshots SET schedule = NULL, planned = NULL, prune_pending = 0 WHERE schedule = ?";
    pub(crate) SNAPSHOT_OWNER = "SELECT o.id, o.name, s.planned, s.volume_name FROM snapshots s \
        JOIN schedules o ON o.id = s.schedule WHERE s.id = ?";
    pub(crate) COUNT_SCHEDULE_SNAPSHOTS = "SELECT COUNT(*) FROM snapshots WHERE schedule = ? AND phase = 'ready'";
    pub(crate) COUNT_SCHEDULED_IN_FLIGHT = "SELECT COUNT(*) FILTER (WHERE phase = 'creating'), \
        COUNT(*) FILTER (WHERE phase IN ('creating', 'taken')) FROM snapshots WHERE prune_pending = 1";
    pub(crate) PRUNE_PENDING = "SELECT schedule, id FROM snapshots WHERE prune_pending = 1 AND phase IN ('ready', 'failed') \
        ORDER BY queued LIMIT ?";
    pub(crate) END_PRUNE = "UPDATE snapshots SET prune_pending = 0 WHERE id = ? AND schedule = ? AND prune_pending = 1 \
        AND phase IN ('ready', 'failed')";
    pub(crate) SNAPSHOT_SERIES = "SELECT s.id, s.planned, s.phase, EXISTS (SELECT 1 FROM snapshot_copies c \
        WHERE c.snapshot = s.id AND c.phase <> 'deleting') AS has_replicas, s.lost <> '[]' \
        OR EXISTS (SELECT 1 FROM snapshot_checks k WHERE k.snapshot = s.id AND k.damaged > 0) AS has_damage \
        FROM snapshots t JOIN snapshots s ON s.schedule = t.schedule AND s.volume = t.volume \
        WHERE t.id = ? AND s.phase <> 'deleting' ORDER BY s.planned DESC";
    pub(crate) SCHEDULE_FAILURES = "SELECT volume_name, planned, reason, \
        (SELECT COUNT(*) FROM schedule_failures WHERE schedule = ?1) AS total \
        FROM schedule_failures WHERE schedule = ?1 ORDER BY volume_name LIMIT ?2";
    pub(crate) SET_SCHEDULE_FAILURE = "INSERT INTO schedule_failures (schedule, volume_name, planned, reason) \
        VALUES (?, ?, ?, ?) ON CONFLICT (schedule, volume_name) \
        DO UPDATE SET planned = excluded.planned, reason = excluded.reason WHERE excluded.planned >= planned";
    /// A user's snapshot clears the volume's failures in all schedules without a remote. A scheduled one clears
    /// only that of its own schedule, unless a later run has failed.
    pub(crate) CLEAR_SCHEDULE_FAILURES = "DELETE FROM schedule_failures AS f \
        WHERE f.volume_name = (SELECT volume_name FROM snapshots WHERE id = ?1) \
        AND f.schedule NOT IN (SELECT id FROM schedules WHERE spec ->> 'remote' IS NOT NULL) \
        AND EXISTS (SELECT 1 FROM snapshots s WHERE s.id = ?1 AND s.clone IS NULL \
        AND (s.schedule IS NULL OR s.schedule = f.schedule AND s.planned >= f.planned))";
    /// Deletes the failures of volumes that run `?2` of schedule `?1` no longer covered.
    pub(crate) DELETE_UNCOVERED_FAILURES = "DELETE FROM schedule_failures WHERE schedule = ?1 AND planned < ?2 \
        AND volume_name NOT IN (SELECT volume_name FROM snapshots WHERE schedule = ?1 AND planned = ?2)";
    pub(crate) DELETE_SCHEDULE_FAILURES = "DELETE FROM schedule_failures WHERE schedule = ?";
    /// Like `CLEAR_SCHEDULE_FAILURES`, for a backup of volume `?1` to remote `?2` by run `?4` of schedule `?3`.
    pub(crate) CLEAR_BACKUP_FAILURES = "DELETE FROM schedule_failures WHERE volume_name = ?1 \
        AND schedule IN (SELECT id FROM schedules WHERE spec ->> 'remote' = ?2) \
        AND (?3 IS NULL OR schedule = ?3 AND planned <= ?4)";
    /// The snapshots of volume `?1` that belong to a schedule with a remote, or to the schedule named `?2`.
    pub(crate) DISPOSABLE_SNAPSHOTS = "SELECT s.id FROM snapshots s JOIN schedules o ON o.id = s.schedule WHERE s.volume = ?1 \
        AND (o.name = ?2 OR o.spec ->> 'remote' IS NOT NULL) ORDER BY s.queued";

    pub(crate) REMOTES = "SELECT spec, created, revision FROM remotes WHERE ?1 IS NULL OR name = ?1 ORDER BY name";
    pub(crate) SET_REMOTE = "INSERT INTO remotes (name, spec, created, revision) VALUES (?, ?, ?, ?) \
        ON CONFLICT (name) DO UPDATE SET spec = excluded.spec, revision = excluded.revision";
    pub(crate) DELETE_REMOTE = "DELETE FROM remotes WHERE name = ?";
    pub(crate) BACKUP_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE id = ?";
    /// The parameters are the cursor, a tenant or NULL, a volume name or NULL, and the limit.
    pub(crate) BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE id > ?1 AND (?2 IS NULL OR tenant = ?2) AND (?3 IS NULL OR volume_name = ?3) \
        ORDER BY id LIMIT ?4";
    /// The newest job of remote `?1` and kind `?2` for the backup `?3@?4` of tenant `?5`.
    pub(crate) LATEST_BACKUP_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE remote = ?1 AND kind = ?2 AND volume_name = ?3 AND names = ?4 AND tenant IS ?5 \
        ORDER BY ended IS NULL DESC, id DESC LIMIT 1";
    pub(crate) RESTORE_JOB = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE target = ?";
    /// The unfinished restores, and the other unfinished jobs that have a node.
    pub(crate) RUNNING_BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND (node IS NOT NULL OR target IS NOT NULL) ORDER BY id";
    pub(crate) BACKUP_JOBS_ON = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs WHERE ended IS NULL AND node = ? ORDER BY id";
    /// The oldest `?2` restores for which node `?1` has a replica to fill.
    pub(crate) RESTORE_JOBS_ON = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs j INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND target IS NOT NULL AND EXISTS (SELECT 1 FROM replicas r \
        WHERE r.volume = j.target AND r.node = ?1 AND r.phase = 'creating') ORDER BY id LIMIT ?2";
    pub(crate) RESTORE_TARGETS = "SELECT target FROM backup_jobs INDEXED BY backup_jobs_queue \
        WHERE ended IS NULL AND target IS NOT NULL";
    /// Up to `?2` queued jobs after `?1` that wait for no other job. A volume's backups start in order. Only one
    /// job at a time changes its backups in a remote, and none deletes a backup that is being read.
    pub(crate) READY_BACKUP_JOBS = "SELECT id, remote, task, volume_name, names, tenant, node, created, COALESCE(result, 'null') AS result \
        FROM backup_jobs j WHERE ended IS NULL AND node IS NULL AND target IS NULL AND id > ?1 \
        AND NOT EXISTS (SELECT 1 FROM backup_jobs o WHERE o.ended IS NULL AND o.volume = j.volume \
        AND o.remote = j.remote AND (j.kind IN ('backup', 'delete') AND o.kind IN ('backup', 'delete') AND o.node IS NOT NULL \
        OR j.kind = 'backup' AND o.kind = 'backup' AND o.id < j.id \
        OR j.kind = 'delete' AND o.kind IN ('restore', 'verify') AND instr(j.snapshots, o.snapshots))) \
        AND NOT (j.kind = 'delete' AND (EXISTS (SELECT 1 FROM backup_jobs o WHERE o.schedule = j.schedule \
        AND o.ended IS NULL AND o.volume = j.volume AND o.kind = 'verify') \
        OR EXISTS (SELECT 1 FROM schedules s CROSS JOIN backup_jobs o WHERE s.id = j.schedule AND s.spec ->> 'group' \
        AND o.schedule = s.id AND o.ended IS NULL AND o.kind <> 'delete' \
        AND o.task -> o.kind ->> '$.run.planned' = j.task ->> '$.delete.run.planned'))) \
        ORDER BY id LIMIT ?2";
    /// Counts the unfinished jobs of remote `?1`, or of all remotes, and those among them of tenant `?2`.
    pub(crate) COUNT_BACKUP_JOBS = "SELECT COUNT(*), COUNT(*) FILTER (WHERE tenant = ?2) FROM backup_jobs \
        WHERE ended IS NULL AND (?1 IS NULL OR remote = ?1)";
    /// An unfinished backup of volume `?1` that reads snapshot `?2` or belongs to schedule `?3`.
    pub(crate) UNFINISHED_BACKUP = "SELECT id FROM backup_jobs WHERE ended IS NULL AND volume = ?1 AND kind = 'backup' \
        AND (snapshots = ?2 OR schedule = ?3) ORDER BY id LIMIT 1";
    pub(crate) INSERT_BACKUP_JOB = "INSERT INTO backup_jobs (id, remote, task, kind, volume, volume_name, names, snapshots, \
        target, schedule, tenant, created) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    pub(crate) ASSIGN_BACKUP_JOB = "UPDATE backup_jobs SET node = ?, task = ? WHERE id = ?";
    pub(crate) END_BACKUP_JOB = "UPDATE backup_jobs SET result = ?, ended = ? WHERE id = ?";
    /// A restore stays as long as its volume, so that a repeated request is recognised.
    pub(crate) TRIM_BACKUP_JOBS = "DELETE FROM backup_jobs AS j WHERE NOT EXISTS (SELECT 1 FROM volumes WHERE id = j.target) \
        AND ended <= (SELECT ended FROM backup_jobs \
        WHERE ended IS NOT NULL ORDER BY ended DESC LIMIT 1 OFFSET ?)";

    pub(crate) INSERT_EVENT = "INSERT INTO events (seq, time, severity, kind, object, message) \
        SELECT COALESCE(MAX(seq), 0) + 1, ?, ?, ?, ?, ? FROM events";
    pub(crate) TRIM_EVENTS = "DELETE FROM events WHERE seq <= (SELECT MAX(seq) FROM events) - ?";
    pub(crate) EVENTS_AFTER = "SELECT seq, time, severity, kind, object, message FROM events \
        WHERE seq > ?1 AND ?2 IN ('', object) AND instr(lower(printf('%s %s %s', kind, object, message)), lower(?4)) \
        AND time >= ?5 AND (?6 = '' OR time <= ?6) AND instr(?7, severity) ORDER BY seq LIMIT ?3";
    pub(crate) EVENTS_BEFORE = "SELECT seq, time, severity, kind, object, message FROM events \
        WHERE seq < ?1 AND ?2 IN ('', object) AND instr(lower(printf('%s %s %s', kind, object, message)), lower(?4)) \
        AND time >= ?5 AND (?6 = '' OR time <= ?6) AND instr(?7, severity) ORDER BY seq DESC LIMIT ?3";
    pub(crate) EVENT_EXISTS = "SELECT 1 FROM events WHERE kind = ? AND object = ? AND message = ? LIMIT 1";
    pub(crate) EVENTS_LAST = "SELECT MAX(seq) FROM events";

    pub(crate) TRANSFERS = "SELECT id, volume, snapshot, is_temporary, tenant, checksum FROM transfers ORDER BY id";
    pub(crate) TRANSFER = "SELECT id, volume, snapshot, is_temporary, tenant, checksum FROM transfers WHERE id = ?";
    pub(crate) INSERT_TRANSFER = "INSERT INTO transfers (id, volume, snapshot, is_temporary, tenant) VALUES (?, ?, ?, ?, ?)";
    pub(crate) SET_TRANSFER_CHECKSUM = "UPDATE transfers SET checksum = ? WHERE id = ?";
    pub(crate) DELETE_TRANSFER = "DELETE FROM transfers WHERE id = ?";

    pub(crate) CHANGE_POSITION = "SELECT COALESCE(MAX(seq), 0) FROM volume_changes";
    pub(crate) CHANGES_SINCE = "SELECT volume FROM volume_changes WHERE seq > ?";
    pub(crate) OUTLINE_IDS = "SELECT json_group_array(id) FROM (SELECT id FROM volumes \
        UNION SELECT volume FROM snapshots)";
    /// `?` is a JSON list of volume ids. The sixth column lists the replicas of a steady volume, and is NULL for
    /// any other.
    pub(crate) OUTLINES = "SELECT i.value, v.id IS NOT NULL, v.epoch, v.config, v.owner, \
        CASE WHEN v.phase = 'available' AND v.doubt = 0 AND v.retired = 0 AND v.grow_to IS NULL AND v.restore IS NULL \
        AND IIF(v.owner IS NULL, a.volume IS NULL, a.purpose = 'user' AND a.detaching = 0) \
        AND NOT EXISTS (SELECT 1 FROM guests WHERE volume = v.id) \
        AND v.checksums IS NOT 'converting' AND v.damage = '{}' \
        AND NOT EXISTS (SELECT 1 FROM snapshot_checks WHERE volume = v.id) \
        AND NOT EXISTS (SELECT 1 FROM scrubs WHERE volume = v.id AND (phase IN ('running', 'overdue') OR open > 0)) \
        AND NOT EXISTS (SELECT 1 FROM snapshots s WHERE s.volume = v.id AND s.phase = 'ready' AND ( \
            EXISTS (SELECT 1 FROM replicas r WHERE r.volume = v.id AND NOT EXISTS ( \
            SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND c.node = r.node AND c.pool = r.pool)) \
            OR EXISTS (SELECT 1 FROM snapshot_copies c WHERE c.snapshot = s.id AND (c.phase <> 'ready' OR c.outdated OR NOT EXISTS ( \
            SELECT 1 FROM replicas r WHERE r.volume = v.id AND r.node = c.node AND r.pool = c.pool))))) \
        THEN (SELECT IIF(MIN(phase = 'ready' AND in_sync = 1 AND leaving = 0), \
            json_group_array(json_array(replica, node, milestone)), NULL) FROM replicas WHERE volume = v.id) END, \
        v.checksums IS 'on' \
        FROM json_each(?) i LEFT JOIN volumes v ON v.id = i.value LEFT JOIN attachments a ON a.volume = v.id \
        WHERE v.id IS NOT NULL OR EXISTS (SELECT 1 FROM snapshots WHERE volume = i.value)";

    /// `?3` is the tenant that reads, or NULL.
    pub(crate) ANNOTATION = "SELECT name, tenant, keep, created, revision, bytes, value FROM annotations \
        WHERE kind = ?1 AND name = ?2 AND (?3 IS NULL OR tenant = ?3 OR kind IN ('class', 'pool') \
        OR (kind = 'node' AND EXISTS (SELECT 1 FROM nodes n WHERE n.name = ?2 AND n.tenant = ?3)))";
    /// The second parameter is a JSON list of names.
    pub(crate) ANNOTATIONS = "SELECT name, tenant, keep, created, revision, bytes, value FROM annotations \
        WHERE kind = ? AND name IN (SELECT j.value FROM json_each(?) j) ORDER BY name";
    pub(crate) ANNOTATION_SIZES = "SELECT name, bytes FROM annotations WHERE kind = ? AND name > ? ORDER BY name LIMIT ?";
    pub(crate) TENANT_ANNOTATION_SIZES = "SELECT name, bytes FROM annotations WHERE tenant = ? AND kind = ? AND name > ? \
        ORDER BY name LIMIT ?";
    pub(crate) TENANT_NODE_ANNOTATION_SIZES = "SELECT a.name, a.bytes FROM annotations a JOIN nodes n ON n.name = a.name \
        WHERE n.tenant = ? AND a.kind = ? AND a.name > ? ORDER BY a.name LIMIT ?";
    /// `?` is a tenant, or empty for the annotations without one.
    pub(crate) ANNOTATION_BYTES = "SELECT bytes FROM totals WHERE kind = 'annotations' AND name = ?";
    /// Not `REPLACE`, which would skip the trigger that subtracts the old row from the total.
    pub(crate) SET_ANNOTATION = "INSERT INTO annotations (kind, name, tenant, keep, created, revision, bytes, value) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (kind, name) DO UPDATE SET tenant = excluded.tenant, \
        keep = excluded.keep, created = excluded.created, revision = excluded.revision, bytes = excluded.bytes, \
        value = excluded.value";
    pub(crate) DELETE_ANNOTATION = "DELETE FROM annotations WHERE kind = ? AND name = ?";
    pub(crate) VOLUME_TENANT = "SELECT tenant FROM volumes WHERE name = ?";
    pub(crate) SNAPSHOT_TENANT = "SELECT tenant FROM snapshots WHERE volume_name = ? AND name = ? ORDER BY queued DESC LIMIT 1";

    pub(crate) TARGETS = "SELECT target FROM targets ORDER BY name";
    pub(crate) TARGET = "SELECT target FROM targets WHERE name = ?";
    pub(crate) SET_TARGET = "INSERT INTO targets VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET target = excluded.target";
    pub(crate) DELETE_TARGET = "DELETE FROM targets WHERE name = ?";

    pub(crate) SET_CLASS_CEILING = "UPDATE classes SET ceiling = ?, revision = ? WHERE name = ?";
    pub(crate) SET_TENANT_CEILING = "UPDATE tenants SET ceiling = ?, revision = ? WHERE name = ?";
    pub(crate) REVISE_TENANT_VOLUMES = "UPDATE volumes SET revision = ? WHERE tenant = ?";
    pub(crate) TOUCH_TENANT_USERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT owner FROM volumes WHERE tenant = ?2 \
        UNION SELECT g.node FROM guests g JOIN volumes v ON v.id = g.volume WHERE v.tenant = ?2)";

    pub(crate) WEBHOOKS = "SELECT spec, outbox, revision FROM webhooks ORDER BY name";
    pub(crate) INSERT_WEBHOOK = "INSERT INTO webhooks VALUES (?, ?, ?, ?)";
    pub(crate) SET_OUTBOX = "UPDATE webhooks SET outbox = ?, revision = ? WHERE name = ?";
    pub(crate) DELETE_WEBHOOK = "DELETE FROM webhooks WHERE name = ?";

    pub(crate) COUNT_VOLUMES = "SELECT COUNT(*) FROM volumes";
    pub(crate) COUNT_REPLICAS = "SELECT COUNT(*) FROM replicas";
}
