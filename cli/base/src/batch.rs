//! Commands that take several names.

use std::borrow::Borrow;

use serde_json::Value;
use stor_api::objects::Page;

use crate::context::Context;
use crate::error::Failure;
use crate::output::{Format, note};

impl Context {
    /// Runs `command` for each target in turn. A failure does not stop the later ones, and the first failure
    /// sets the exit status.
    ///
    /// With one target, the output is that of `command`. With several, JSON and YAML output is one document,
    /// `{"items": […]}`, with the results of the targets that succeeded.
    pub async fn for_each<T: Borrow<U>, U: ?Sized>(
        &self,
        targets: &[T],
        command: impl AsyncFn(&Self, &U) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if let [target] = targets {
            return command(self, target.borrow()).await;
        }
        self.for_all(targets, command).await
    }

    /// Like [`Self::for_each`], but JSON and YAML output is a list even for one target.
    pub async fn for_all<T: Borrow<U>, U: ?Sized>(
        &self,
        targets: &[T],
        command: impl AsyncFn(&Self, &U) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let is_document = matches!(self.out.format, Format::Json | Format::Yaml);
        let mut each = self.clone();
        if is_document {
            each.out = self.out.captured();
            each.out.format = Format::Json;
        }
        let mut failures = Vec::new();
        for target in targets {
            failures.extend(each.out.conclude(command(&each, target.borrow()).await).err());
        }
        if is_document {
            let results = each.out.take_captured();
            let items: Vec<Value> = results
                .iter()
                .flat_map(|json| serde_json::from_str(json))
                .collect();
            self.out.object(&Page { items, next: None }, |_| String::new())?;
        }
        let titles: Vec<String> = failures.iter().map(|failure| failure.title.clone()).collect();
        // The caller prints the failure that is returned. In JSON and YAML it must be the only document.
        if is_document {
            failures.truncate(1);
        }
        let Some(mut last) = failures.pop() else {
            return Ok(());
        };
        for failure in &failures {
            note(failure.render().trim_end());
        }
        if is_document {
            last.title = titles.join("; ");
        }
        let exit = failures.first().unwrap_or(&last).exit;
        Err(Failure { exit, ..last })
    }
}
