//! The name and the access that the claims of the OpenID provider give a user.

use axum::http::StatusCode;
use serde_json::Value;
use stor_api::objects::OidcSettings;
use stor_catalogue::api_token::Role;
use stor_oidc::trusted_claim;

use crate::auth::authorize::Authorized;
use crate::problem::Failure;

pub(in crate::handlers) fn claim_names(settings: &OidcSettings) -> [&str; 2] {
    [&settings.name_claim, &settings.groups_claim].map(|name| name.as_deref().unwrap_or_default())
}

/// Who has logged in.
pub(in crate::handlers) struct User {
    /// The name in the audit log.
    pub(in crate::handlers) actor: String,
    pub(in crate::handlers) subject: String,
    pub(in crate::handlers) unverified_email: Option<String>,
}

impl User {
    pub(in crate::handlers) fn of(settings: &OidcSettings, claims: &Value) -> Self {
        let [name_claim, _] = claim_names(settings);
        let text = |value: Option<&Value>| {
            let text = value?.as_str().filter(|text| !text.is_empty())?;
            Some(format!("{:.200}", stor_input::text::printable(text)))
        };
        let subject = claims.get("sub");
        let name = text(trusted_claim(claims, name_claim)).or(text(subject));
        Self {
            actor: format!("user {}", name.unwrap_or_default()),
            // The standard allows 255 characters.
            subject: format!("{:.255}", subject.and_then(Value::as_str).unwrap_or_default()),
            unverified_email: text(claims.get("email")).filter(|_| trusted_claim(claims, "email").is_none()),
        }
    }
}

/// The user's highest role, or else the first of its tenants.
pub(in crate::handlers) fn access(
    settings: &OidcSettings,
    claims: &Value,
    user: &User,
) -> Result<Authorized, Failure> {
    let ([_, groups_claim], name) = (claim_names(settings), user.actor.clone());
    let groups = match trusted_claim(claims, groups_claim) {
        Some(Value::Array(all)) => all.as_slice(),
        one => one.map_or(&[][..], std::slice::from_ref),
    };
    let granted = settings
        .mappings
        .iter()
        .rev()
        .filter(|one| groups.iter().any(|group| *group == one.group));
    match granted
        .filter_map(|one| Some((Role::from_word(one.role.word())?, one)))
        .max_by_key(|(role, _)| *role)
    {
        Some((role, mapping)) => Ok(Authorized {
            name,
            role,
            tenant: mapping.tenant.clone(),
        }),
        None => Err(Failure::new(
            StatusCode::FORBIDDEN,
            "forbidden",
            format!("{name} is in no group that is mapped to a role"),
        )
        .because(match &user.unverified_email {
            Some(address) if groups_claim == "email" => format!("The provider has not verified {address}."),
            _ => format!(
                "The provider's claim \"{groups_claim}\" has: {:.500}",
                Value::from(groups).to_string()
            ),
        })
        .remedy("an administrator can map a group with `storctl oidc map`, or request the claim's scope")
        .denied_to(name)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_give_the_highest_role_or_the_first_tenant_or_nothing() {
        let mappings = json!([
            {"group": "a", "role": "tenant", "tenant": "ta"},
            {"group": "ops", "role": "operator"},
            {"group": "b", "role": "tenant", "tenant": "tb"},
        ]);
        let settings = json!({"issuer": "", "client_id": "", "name_claim": "email", "groups_claim": "x.y", "mappings": mappings});
        let settings = serde_json::from_value(settings).unwrap();
        for (groups, expected) in [
            (json!(["b", "a"]), Some((Role::Tenant, Some("ta".to_owned())))),
            (json!(["a", 1, "ops"]), Some((Role::Operator, None))),
            (json!("ops"), Some((Role::Operator, None))),
            (json!(["Ops", "ops2"]), None),
            (Value::Null, None),
        ] {
            let claims = json!({"sub": "7", "email": "e", "email_verified": false, "x": {"y": groups}});
            let found = access(&settings, &claims, &User::of(&settings, &claims)).ok();
            assert!(found.iter().all(|one| one.name == "user 7"));
            assert_eq!(found.map(|one| (one.role, one.tenant)), expected);
        }
    }

    #[test]
    fn unverified_address_is_no_group() {
        let mappings = json!([{"group": "ann@example.com", "role": "admin"}]);
        let settings = json!({"issuer": "", "client_id": "", "groups_claim": "email", "mappings": mappings});
        let settings = serde_json::from_value(settings).unwrap();
        for (flag, is_admitted) in [
            (json!(true), true),
            (json!(false), false),
            (json!("false"), false),
        ] {
            let claims = json!({"sub": "7", "email": "ann@example.com", "email_verified": flag});
            let user = User::of(&settings, &claims);
            assert_eq!(access(&settings, &claims, &user).is_ok(), is_admitted);
            assert_eq!(user.unverified_email.is_none(), is_admitted);
        }
    }
}
