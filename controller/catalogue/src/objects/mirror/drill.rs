//! Drills: clones of several standbys from one instant.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::context::{Apply, ApplyResult};
use crate::objects::snapshot::Restore;
use crate::outcome::Outcome;

/// The arguments of [`crate::Action::CloneStandbys`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloneStandbys {
    /// The name of their group, for the audit log.
    pub name: String,
    /// The new volumes, each with its properties.
    pub clones: Vec<(Restore, BTreeMap<String, String>)>,
}

impl Apply<'_> {
    pub(crate) async fn clone_standbys(&mut self, args: &CloneStandbys) -> ApplyResult {
        // A clone may be rejected for the space that the earlier ones have taken.
        self.begin_trial().await?;
        let result = self.create_clones(args).await;
        self.end_trial(result.is_ok()).await?;
        result
    }

    async fn create_clones(&mut self, args: &CloneStandbys) -> ApplyResult {
        for (restore, properties) in &args.clones {
            self.require_free_name(&restore.new.name).await?;
            Box::pin(self.restore_snapshot(restore)).await?;
            self.store_properties(restore.new.id, properties).await?;
        }
        Ok(Outcome::Created)
    }
}
