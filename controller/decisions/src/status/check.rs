//! The constructor of a health check.

use stor_api::objects::{Check, Severity};

pub(super) fn check(code: &str, severity: Severity, message: String, object: String, remedy: &str) -> Check {
    Check {
        code: code.into(),
        severity,
        message,
        objects: vec![object],
        remedy: remedy.into(),
    }
}
