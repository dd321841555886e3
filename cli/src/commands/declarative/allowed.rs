//! The consequences that `storctl apply` accepts.

use clap::builder::PossibleValuesParser;
use stor_api::objects::ConsequenceKind;

/// The value of `--allow`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Allowed {
    /// Accept these consequences, and refuse all others; repeatable [default: none]
    #[arg(long, value_name = "CONSEQUENCE", value_delimiter = ',', value_parser = words())]
    pub(super) allow: Vec<String>,
}

fn words() -> PossibleValuesParser {
    let kinds = ConsequenceKind::RISKS.into_iter().map(ConsequenceKind::word);
    PossibleValuesParser::new(kinds.chain(["all", "none"]))
}

impl Allowed {
    /// Whether the flag accepts the consequence.
    pub(super) fn accepts(&self, kind: ConsequenceKind) -> bool {
        self.allow.iter().any(|word| word == "all" || word == kind.word())
    }

    /// The end of a refusal.
    pub(super) fn remedy(kind: ConsequenceKind) -> String {
        let is_known = ConsequenceKind::RISKS.contains(&kind);
        format!(
            "to accept that, add --allow {}",
            if is_known { kind.word() } else { "all" }
        )
    }
}
