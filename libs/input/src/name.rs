//! Parsers for the names of objects.

use stor_name::{self as name, Kind};

/// Parses the name of an existing object. Any non-empty name is accepted; an empty name would request the
/// list instead.
pub fn existing(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the name must not be empty".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses the key of a node property.
pub fn property_key(text: &str) -> Result<String, String> {
    let text = text.trim();
    name::check_property_key(text).map_err(|e| e.to_string())?;
    Ok(text.to_owned())
}

macro_rules! new_name {
    ($(#[$doc:meta])* $function:ident, $kind:expr) => {
        $(#[$doc])*
        pub fn $function(text: &str) -> Result<String, String> {
            name::check($kind, text).map_err(|e| e.to_string())?;
            Ok(text.to_owned())
        }
    };
}
new_name!(
    /// The name of a new node.
    node_name,
    Kind::Node
);
new_name!(
    /// The name of a new controller.
    controller_name,
    Kind::Controller
);
new_name!(
    /// The name of a new pool.
    pool_name,
    Kind::Pool
);
new_name!(
    /// The name of a new class.
    class_name,
    Kind::Class
);
new_name!(
    /// The name of a new volume.
    volume_name,
    Kind::Volume
);
new_name!(
    /// The name of a new token.
    token_name,
    Kind::Token
);
new_name!(
    /// The name of a new tenant.
    tenant_name,
    Kind::Tenant
);
