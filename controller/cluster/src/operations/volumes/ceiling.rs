//! The rule that keeps a tenant's data under the I/O ceiling of its class.

use stor_catalogue::class;

use crate::cluster::ReadView;
use crate::operations::{Explanation, OperationError, Result};

/// Refuses a tenant's request to move or copy a volume from class `source` to a class with a higher ceiling.
pub async fn check_class(view: &mut ReadView, source: Option<&str>, wanted: Option<&str>) -> Result<()> {
    let (Some(_), Some(source), Some(wanted)) = (view.tenant(), source, wanted) else {
        return Ok(());
    };
    let old = class::class(view.rows(), source).await?;
    let new = class::class(view.rows(), wanted).await?;
    match old.zip(new) {
        Some((old, new)) if new.ceiling.lowest(old.ceiling) != new.ceiling => {
            Err(OperationError::Malformed(Explanation::boxed(
                format!("class {wanted} would lift the I/O ceiling of class {source}"),
                "",
                format!("use class {source}, or ask the administrator to change the class"),
            )))
        }
        _ => Ok(()),
    }
}
