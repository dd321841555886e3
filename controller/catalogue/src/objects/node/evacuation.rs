//! Cordoning and evacuation of nodes. A cordoned node gets no new replicas. Its replicas stay and may grow, and
//! it can still attach volumes.

use stor_api::objects::Severity;

use super::{EvacuationMode, NodeKind};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::statements;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_NODE_EVACUATION = "UPDATE nodes SET leaving = ?, revision = ? WHERE name = ?";
    SET_NODE_CORDONED = "UPDATE nodes SET cordoned = ?, revision = ? WHERE name = ?";
}

impl Apply<'_> {
    pub(crate) async fn cordon_node(
        &mut self,
        name: &str,
        expect: Option<u64>,
        cordoned: bool,
    ) -> ApplyResult {
        let object = Object::new(Kind::Node, name);
        let node = self.require_node(name).await?;
        expect_revision(&object, expect, node.revision)?;
        if node.cordoned == cordoned {
            return Ok(Outcome::Unchanged);
        }
        if cordoned && node.kind == NodeKind::Diskless {
            let state = "is diskless and never gets replicas; only a storage node can be cordoned";
            return Err(object.wrong_state(state));
        }
        self.run(SET_NODE_CORDONED, (cordoned, self.index, name)).await?;
        let (kind, message) = if cordoned {
            (
                "node-cordoned",
                format!("Node {name} was cordoned: it gets no new replicas."),
            )
        } else {
            ("node-uncordoned", format!("Node {name} was uncordoned."))
        };
        self.info(kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn evacuate_node(&mut self, name: &str, mode: Option<EvacuationMode>) -> ApplyResult {
        let node = self.require_node(name).await?;
        if node.evacuation == mode {
            return Ok(Outcome::Unchanged);
        }
        let values = (mode.map(EvacuationMode::word), self.index, name);
        self.run(SET_NODE_EVACUATION, values).await?;
        if mode == Some(EvacuationMode::Lost) {
            // A rollback on another node may be waiting for this one.
            self.touch_all().await?;
        }
        let object = Object::new(Kind::Node, name);
        let (severity, kind, message) = match mode {
            Some(EvacuationMode::Drain) => (
                Severity::Info,
                "node-draining",
                format!("Node {name} is being drained: its replicas move to other nodes."),
            ),
            Some(EvacuationMode::Lost) => (
                Severity::Warning,
                "node-lost",
                format!("Node {name} was declared lost: its replicas will be rebuilt on other nodes."),
            ),
            None if node.cordoned => (
                Severity::Info,
                "node-undrained",
                format!("Node {name} is no longer being drained, but it is still cordoned."),
            ),
            None => (
                Severity::Info,
                "node-undrained",
                format!("Node {name} accepts replicas again."),
            ),
        };
        self.event(severity, kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
