//! Actions: each has a form page that previews the change with a dry run and shows the `storctl` command.

mod backups;
mod bulk;
mod classes;
mod cluster;
mod confirmation;
mod definition;
mod edit;
mod field;
mod form;
mod maintenance;
mod mirrors;
mod node_setup;
mod schedules;
mod targets;
mod trash;
mod volume_settings;
mod volumes;
mod webhooks;

use axum::extract::Path;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use stor_api::objects::{NewToken, Node, TargetSecrets, Volume, WebhookDelivery};

use crate::params::{BACK, Form, Params};
use crate::session::{self, Session};
use crate::{api, layout, widgets};
pub(crate) use bulk::MAX_SELECTED;
use definition::{Action, Then, fill_path, fill_text};

fn all() -> impl Iterator<Item = &'static Action> {
    [
        volumes::ACTIONS,
        volume_settings::ACTIONS,
        trash::ACTIONS,
        cluster::ACTIONS,
        classes::ACTIONS,
        maintenance::ACTIONS,
        backups::ACTIONS,
        schedules::ACTIONS,
        mirrors::ACTIONS,
        targets::ACTIONS,
        webhooks::ACTIONS,
    ]
    .into_iter()
    .flatten()
}

/// The action, if it exists and the session may run it.
fn find(session: &Session, id: &str) -> api::Result<&'static Action> {
    let action = all()
        .find(|action| action.id == id)
        .ok_or_else(|| api::problem(404, "page not found"))?;
    if !session.may(action.operation) {
        let role = session.identity.role.word();
        return Err(api::problem(
            403,
            format!("permission denied: the role {role} may not do this"),
        ));
    }
    Ok(action)
}

/// A button that opens the form of an action, or nothing if the session may not run it.
pub(crate) fn button(session: &Session, id: &str, params: &[(&str, &str)]) -> Markup {
    html! { @if let Ok(action) = find(session, id) {
        a.button.danger[action.confirm.is_some()] href={ "/ui/actions/" (id) (Params::default().query_with(params)) } {
            (action.label)
        }
    } }
}

/// The buttons for the volumes whose checkboxes belong to the form `selection`.
pub(crate) fn selection_form(session: &Session) -> Markup {
    let buttons = |ids: &[&str]| {
        html! { @for action in ids.iter().filter_map(|id| find(session, id).ok()) {
            button.button.danger[action.confirm.is_some()] formaction={ "/ui/actions/" (action.id) } { (action.label) }
        } }
    };
    let (usual, others) = bulk::IDS.split_at(2);
    html! { form #selection.buttons method="get" data-static {
        output.muted { "Selected volumes" }
        (buttons(usual))
        (widgets::menu(&buttons(others)))
    } }
}

/// Shows the form, with the preview if the link has all required values.
pub(crate) async fn show(mut session: Session, Path(id): Path<String>, headers: HeaderMap) -> Response {
    let referrer = headers
        .get(header::REFERER)
        .and_then(|url| Uri::try_from(url.as_bytes()).ok());
    if let Some(page) = referrer.as_ref().and_then(Uri::path_and_query) {
        session.query.set(BACK, page.as_str());
    }
    let form = async {
        let action = find(&session, &id)?;
        if !bulk::selection(action, &session.query).is_empty() {
            return Ok((action, session.query.clone()));
        }
        if bulk::IDS.contains(&action.id) && session.query.get("volume").is_empty() {
            return Err(api::problem(400, "select at least one volume in the list"));
        }
        edit::prefill(&session, action)
            .await
            .map(|params| (action, params))
    };
    match form.await {
        Ok((action, params)) => form::page(&session, action, &params, None).await,
        Err(problem) => session.page("Not available", Err(problem)),
    }
}

/// Previews or runs an action.
pub(crate) async fn submit(session: Session, Path(id): Path<String>, Form(params): Form) -> Response {
    let action = match find(&session, &id) {
        Ok(action) => action,
        Err(problem) => return session.page("Not available", Err(problem)),
    };
    if !session::has_csrf_token(session.api.token(), &params) {
        let title =
            "Nothing was changed, because this form is from an earlier login. Check it, and submit it again.";
        return form::page(&session, action, &params, Some(&api::problem(403, title))).await;
    }
    if params.get("intent") == "preview" {
        return form::page(&session, action, &params, None).await;
    }
    match run(&session, action, &params).await {
        Ok(response) => response,
        Err(problem) => form::page(&session, action, &params, Some(&problem)).await,
    }
}

async fn run(session: &Session, action: &Action, params: &Params) -> api::Result<Response> {
    if action.confirm.is_some() {
        confirmation::require(action, &bulk::summarized(action, params))?;
    }
    if action.is_untouched(params) {
        return Err(api::problem(
            400,
            "Nothing was changed. Change a value, or cancel.",
        ));
    }
    if !bulk::selection(action, params).is_empty() {
        return bulk::run(session, action, params).await;
    }
    let call = edit::call(session, action, params).await?;
    if !action.only_reads() {
        let plan = confirmation::plan(session, &call).await?;
        confirmation::reject_existing(&plan)?;
        if plan.risks().next().is_some() {
            confirmation::require(action, params)?;
        }
    }
    let call = confirmation::bind(call, params);
    let shown_once =
        |secret: &str| html! { p { "Save it now. It is shown only once." } (widgets::command(secret)) };
    let open = |page| {
        let page = fill_path(page, params);
        let separator = if page.contains('?') { '&' } else { '?' };
        Redirect::to(&format!("{page}{separator}done=1")).into_response()
    };
    let (title, result) = match action.then {
        Then::ShowWebhookSecret if params.get("secret").is_empty() => {
            // Hexadecimal digits are valid Base64.
            let nonce = stor_pki::nonce().map_err(|error| api::problem(500, error.to_string()))?;
            let mut params = params.clone();
            params.set("secret", &format!("whsec_{nonce}"));
            session.api.send(action.call(&params)?).await?;
            (
                fill_text("Signing secret of {name}", &params),
                shown_once(params.get("secret")),
            )
        }
        Then::CheckDelivery => {
            let delivery: WebhookDelivery = session.api.send(call.returning()).await?;
            if delivery.delivered {
                return Ok(open(action.page));
            }
            return Err(api::problem(
                502,
                format!("the message was not delivered: {}", delivery.result),
            ));
        }
        Then::Return | Then::ShowWebhookSecret => {
            return session.api.send(call).await.map(|()| open(action.page));
        }
        Then::Open(page) => return session.api.send(call).await.map(|()| open(page)),
        Then::ShowToken => {
            let token: NewToken = session.api.send(call.returning()).await?;
            (format!("Token {} created", token.name), shown_once(&token.token))
        }
        Then::ShowTargetSecrets => {
            let found: TargetSecrets = session.api.send(call.returning()).await?;
            let secrets = html! {
                @for (initiator, secret) in &found.secrets { p { (widgets::text(initiator)) } (widgets::command(&secret.0)) }
                @if found.secrets.is_empty() { p { "The target admits its initiators by their names alone." } }
            };
            (fill_text(action.title, params), secrets)
        }
        Then::ShowClaim => {
            let volume: Volume = session.api.send(call.returning()).await?;
            let Some(manifests) = volume.manifests() else {
                return Ok(
                    Redirect::to(&format!("/ui/volumes/{}?done=1", api::encode(&volume.name)))
                        .into_response(),
                );
            };
            let claim = html! {
                p { "To bring its claim back, create the namespace and apply this:" }
                (widgets::command(&manifests))
            };
            (format!("Volume {} undeleted", volume.name), claim)
        }
        Then::ShowWarnings => {
            let response: serde_json::Value = session.api.send(call.returning()).await?;
            let texts = |key: &str| -> Vec<&str> {
                let all = response.get(key).and_then(|all| all.as_array());
                all.into_iter().flatten().filter_map(|one| one.as_str()).collect()
            };
            let (warnings, clones) = (texts("warnings"), texts("volumes"));
            let manifests = response
                .get("manifests")
                .and_then(|text| text.as_str())
                .unwrap_or_default();
            if warnings.is_empty() && clones.is_empty() && manifests.is_empty() {
                return Ok(open(action.page));
            }
            let result = html! {
                @for warning in warnings { p.notice.warn { (widgets::text(warning)) } }
                @if !clones.is_empty() { p { "Delete these clones after the drill:" @for name in clones { " " (widgets::link("volume", name)) } } }
                @if !manifests.is_empty() { p { "Create the namespaces, and apply this:" } (widgets::command(manifests)) }
            };
            (fill_text(action.title, params), result)
        }
        Then::ShowNodeSetup => {
            let node: Node = session.api.send(call.returning()).await?;
            let commands = node_setup::commands(session, &node, params.get("address")).await?;
            (format!("Node {} registered", node.name), commands)
        }
    };
    let content = html! {
        h1 { (title) }
        section.card { (result) p { a.button.primary href=(fill_path(action.page, params)) { "Done" } } }
    };
    Ok(layout::form_page(Some(&session.frame()), &title, &content).into_response())
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};
    use stor_client::settings::{Kind, Rule, Setting};

    use super::*;

    fn action(id: &str) -> &'static Action {
        all().find(|action| action.id == id).unwrap()
    }

    fn request(action: &Action, params: &Params) -> (Method, String, Option<Value>) {
        let call = action.call(params).unwrap();
        let body = call.body.map(|body| serde_json::from_slice(&body).unwrap());
        (call.method, call.path.replace("/api/v1", ""), body)
    }

    #[test]
    fn every_action_is_the_operation_that_it_names() {
        let params = Params::default();
        for action in all() {
            let mut names = action.names.iter();
            let is_in_form = |variable: &str| {
                let template = names.next().unwrap_or(&variable);
                let name = template.split(['{', '}']).nth(1).unwrap();
                let is_field = action.fields.iter().any(|field| field.name == name);
                assert!(
                    is_field || form::hidden_names(action).contains(name),
                    "{}: {name}",
                    action.id
                );
                name.to_owned()
            };
            let method = api::operation(action.operation, is_in_form).unwrap().method;
            if !action.current.is_empty() {
                assert_eq!(action.read_current(&params).unwrap().method, Method::GET);
            }
            for field in action.fields {
                if let field::Kind::NameFrom(list) = field.kind {
                    assert_eq!(api::operation(list, str::to_owned).unwrap().method, Method::GET);
                }
            }
            assert!(
                method != "DELETE"
                    || action.confirm.is_some()
                    || [
                        "volume-detach",
                        "volume-detach-from",
                        "backup-cancel",
                        "scrub-cancel",
                        "rebalance-cancel",
                        "session-delete",
                        "session-delete-user"
                    ]
                    .contains(&action.id),
                "{}",
                action.id
            );
        }
    }

    /// The schema of `key` in an object, or of the elements of an array.
    fn member<'a>(document: &'a Value, schema: &'a Value, key: &str) -> Option<&'a Value> {
        let target = schema["$ref"]
            .as_str()
            .and_then(|name| document.pointer(&name[1..]));
        let parts = ["allOf", "oneOf"]
            .into_iter()
            .filter_map(|kind| schema[kind].as_array())
            .flatten();
        let mut others = parts.chain(target).chain(schema.get("items"));
        schema["properties"]
            .get(key)
            .or_else(|| others.find_map(|part| member(document, part, key)))
    }

    #[test]
    fn every_stored_setting_is_in_the_openapi_document() {
        let document = stor_rest::openapi();
        for kind in Kind::ALL {
            let list = &document["paths"][format!("/api/v1/{}", kind.section())]["get"];
            let page = &list["responses"]["200"]["content"]["application/json"]["schema"];
            let object = member(&document, page, "items").unwrap();
            // A pool reports its thin pool in `dir`.
            let is_reported = |one: &&Setting| one.rule != Rule::Local && one.name != "lvm_thin";
            for setting in kind.settings().iter().filter(is_reported) {
                let found = setting
                    .path
                    .split('/')
                    .try_fold(object, |schema, key| member(&document, schema, key));
                assert!(found.is_some(), "{kind:?} has no {}", setting.path);
            }
        }
    }

    #[test]
    fn one_form_gives_the_request_and_the_command() {
        let params = Params::parse(b"name=db1&size_bytes=10+GiB&tags=ssd,+fast&replicas=3&class=");
        let create = action("volume-create");
        let body = json!({"name": "db1", "size_bytes": 10_u64 << 30, "tags": ["ssd", "fast"], "replicas": 3});
        assert_eq!(
            request(create, &params),
            (Method::POST, "/volumes".to_owned(), Some(body))
        );
        assert_eq!(
            create.command(&params),
            "storctl volume create db1 '10 GiB' --replicas 3 --tag 'ssd, fast'"
        );
        assert_eq!(
            create.command(&Params::default()),
            "storctl volume create NAME SIZE"
        );
    }

    #[test]
    fn secrets_are_in_the_request_and_not_in_the_command() {
        let form = "name=r&url=s3://b&access_key_id=id&secret_access_key=key+&passphrase=+a+b";
        let create = action("remote-create");
        assert!(create.call(&Params::parse(form.as_bytes())).is_err());
        let params = Params::parse(format!("{form}&repeated=+a+b").as_bytes());
        let credentials = json!({"access_key_id": "id", "secret_access_key": "key"});
        let body = json!({"name": "r", "url": "s3://b", "credentials": credentials, "passphrase": " a b"});
        assert_eq!(request(create, &params).2, Some(body));
        assert_eq!(
            create.command(&params),
            "storctl remote create r s3://b --credentials-file FILE --passphrase-file FILE"
        );
    }

    #[test]
    fn settings_are_reset_and_volumes_are_selected() {
        for (id, form, body, command) in [
            (
                "remote-connection",
                "remote=r&proxy=http://u:p@h&was.region=eu&virtual_hosted=no",
                json!({"proxy": "http://u:p@h", "region": "", "virtual_hosted": false}),
                "storctl remote set r --region '' --proxy-file FILE --no-virtual-hosted",
            ),
            (
                "class-set",
                "class=c&replicas=3&was.replicas=3&was.tags=ssd&was.scrub_days=7&spread=rack&was.spread=zone",
                json!({"tags": [], "spread": "rack", "scrub_days": null}),
                "storctl class set c --no-tags --spread rack --scrub-days ''",
            ),
            (
                "node-set",
                r"node=n&was.properties=&properties=opts=ro\,uid=0",
                json!({"properties": {"opts": r"ro\,uid=0"}}),
                r#"storctl node set n --property "opts=ro\\,uid=0""#,
            ),
            (
                "volume-properties",
                "volume=v&was.properties=a=x=y%0Ab=2%0Ac=3&properties=a=x=y%0D%0Ac=4,d=5",
                json!({"properties": {"b": "", "c": "4", "d": "5"}}),
                "storctl volume set v --property 'b=' --property 'c=4' --property 'd=5'",
            ),
            (
                "volume-resize",
                "volume=v&was.size_bytes=16Mi&size_bytes=%2B8Mi",
                json!({"size_bytes": 24 << 20}),
                "storctl volume resize v +8Mi",
            ),
            (
                "schedule-resume",
                "schedule=s",
                json!({"paused": false}),
                "storctl schedule resume s",
            ),
            (
                "mirror-force",
                "names=a,+b",
                json!({"names": ["a", "b"]}),
                "storctl mirror promote --force a b",
            ),
        ] {
            let params = Params::parse(form.as_bytes());
            assert_eq!(request(action(id), &params).2, Some(body));
            assert_eq!(action(id).command(&params), command);
        }
    }

    #[test]
    fn the_owner_of_a_backup_is_in_the_query() {
        let params = Params::parse(b"remote=r&volume=v&backup=b&tenant=t");
        let path = "/remotes/r/backups/v/b?tenant=t".to_owned();
        assert_eq!(
            request(action("backup-delete"), &params),
            (Method::DELETE, path, None)
        );
    }

    #[test]
    fn user_text_cannot_change_the_path_or_the_command() {
        let params = Params::parse(b"volume=../tokens/a?force=1';reboot");
        let delete = action("volume-delete");
        assert_eq!(
            request(delete, &params).1,
            "/volumes/..%2Ftokens%2Fa%3Fforce%3D1%27%3Breboot"
        );
        assert_eq!(
            delete.command(&params),
            r#"storctl volume delete "../tokens/a?force=1';reboot""#
        );
    }
}
