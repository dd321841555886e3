//! The cluster as a whole: its controllers, its catalogue and what it reports.

pub(super) mod annotation_value;
pub(super) mod annotations;
pub(crate) mod backup;
pub(super) mod cluster_name;
pub(super) mod controllers;
pub(super) mod events;
pub(super) mod io;
pub(super) mod log_filter;
pub(super) mod metrics;
pub(super) mod probes;
pub(super) mod recovery;
pub(super) mod status;
pub(super) mod webhooks;

use crate::extract::Params;
use crate::routes::content::Text;
use crate::routes::routes;
use log_filter::LogParams;

routes! { routes() -> ();
    "annotations" {
        /// List the annotations of one kind, sorted by name. A page ends early at about 4 MiB.
        annotations_list: GET "annotations/{kind}" [Viewer, Tenant] annotations::list -> 200 Page<Annotation>;
        /// Get an annotation.
        annotations_get: GET "annotations/{kind}/{name}" [Viewer, Tenant] annotations::get -> 200 Annotation;
        /// Write an annotation, if it still has the given revision. The object need not exist.
        ///
        /// Tenants can write only `volume` and `snapshot` annotations. The kinds `node`, `pool` and `cluster` require
        /// the role admin.
        annotations_set: POST "annotations/{kind}/{name}" [Operator, Tenant] annotations::set -> 201 Annotation
            | 200 Annotation = "The annotation existed";
        /// Delete an annotation. Each kind requires the same role as for writing.
        annotations_delete: DELETE "annotations/{kind}/{name}" [Operator, Tenant] annotations::delete -> 204;
    }
    "cluster" {
        /// Give the cluster a name, which the status, the console and the mirrors of other clusters show. Its ID stays the same.
        cluster_rename: POST "cluster/rename" [Admin] cluster_name::rename -> 200 ClusterName;
        /// List events, oldest first. `?watch=1` streams new events (server-sent events). The newest 10,000 events
        /// are kept.
        controllers_events: GET "events" [Viewer] events::events(Params<events::EventParams>, Params<LogParams>)
            -> 200 Page<Event>;
        /// Get the I/O and the pool usage of the last 24 hours.
        controllers_history: GET "history" [Viewer] io::history -> 200 ClusterHistory;
        /// Get the identity and the last applied log index of the leader's catalogue.
        catalogue_get: GET "catalogue" [Viewer] recovery::catalogue -> 200 CatalogueInfo;
        /// Get a summary of the cluster's status. A tenant gets only its own volumes and their checks.
        controllers_status: GET "status" [Viewer, Tenant] status::status -> 200 Status;
        /// List inconsistencies between the catalogue and the data on the nodes, each with a remedy.
        controllers_differences: GET "differences" [Viewer] status::differences -> 200 Page<Check>;
        /// List webhooks, sorted by name.
        webhooks_list: GET "webhooks" [Admin] webhooks::list -> 200 Page<Webhook>;
        /// Create a webhook. Its first message reports the checks that are already failing.
        webhooks_create: POST "webhooks" [Admin] webhooks::create -> 201 Webhook
            | 200 Webhook = "The webhook already exists";
        /// Send a test message once. The response tells whether it was delivered.
        webhooks_test: POST "webhooks/{webhook}/test" [Admin] webhooks::send_test -> 200 WebhookDelivery;
        /// Delete a webhook.
        webhooks_delete: DELETE "webhooks/{webhook}" [Admin] webhooks::delete -> 204;
    }
    "controllers" {
        /// List controllers.
        controllers_list: GET "controllers" [Viewer, Join] controllers::list -> 200 Page<Controller>;
        /// Get a controller.
        controllers_get: GET "controllers/{controller}" [Viewer] controllers::get -> 200 Controller;
        /// Remove a controller from the cluster permanently.
        controllers_delete: DELETE "controllers/{controller}" [Admin] controllers::delete -> 204;
        /// Transfer leadership to a controller.
        controllers_transfer_leader: POST "controllers/{controller}/transfer-leader" [Operator] controllers::transfer_leader
            -> 204;
    }
    "volumes" {
        /// Get the current I/O rates of the busiest volumes and nodes, and the totals of the last five minutes.
        volumes_io: GET "io" [Viewer, Tenant] io::get -> 200 IoReport;
        /// Get the metrics of each volume that the caller can access, in the Prometheus text format.
        volumes_metrics: GET "metrics" [Viewer, Tenant] metrics::of_volumes -> 200 Text;
        /// Adopt a volume: update the catalogue to match the state that the volume's replicas report.
        volumes_adopt: POST "volumes/{volume}/adopt" [Admin] recovery::adopt -> 200 Volume;
    }
    "controller" {
        /// After a restore, let tokens, logins and initiators work without waiting for the storage nodes.
        ///
        /// What was revoked since the backup is valid until a node that knows of it reports.
        catalogue_resume_access: POST "catalogue/resume-access" [Admin] recovery::resume_access -> 204;
    }
}
