//! Actions: each has a form page that previews the change with a dry run and shows the `storctl` command.

mod backups;
mod cluster;
mod definition;
mod form;
mod mirrors;
mod schedules;
mod targets;
mod volumes;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use stor_api::calls;
use stor_api::objects::{Controller, JoinTokenSpec, MemberRole, NewToken, Node};

use crate::params::{Form, Params};
use crate::session::{self, Session};
use crate::{api, layout, widgets};
use definition::{Action, Then, fill_path, fill_text};

fn all() -> impl Iterator<Item = &'static Action> {
    volumes::ACTIONS
        .iter()
        .chain(cluster::ACTIONS)
        .chain(backups::ACTIONS)
        .chain(schedules::ACTIONS)
        .chain(mirrors::ACTIONS)
        .chain(targets::ACTIONS)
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

/// Shows the form, with the preview if the link has all required values.
pub(crate) async fn show(session: Session, Path(id): Path<String>) -> Response {
    match find(&session, &id) {
        Ok(action) => form::page(&session, action, &session.query, None).await,
        Err(problem) => session.page("Not available", Err(problem)),
    }
}

/// Previews or runs an action.
pub(crate) async fn submit(session: Session, Path(id): Path<String>, Form(params): Form) -> Response {
    if !session::has_csrf_token(session.api.token(), &params) {
        return (StatusCode::FORBIDDEN, "the form has expired; reload the page\n").into_response();
    }
    let action = match find(&session, &id) {
        Ok(action) => action,
        Err(problem) => return session.page("Not available", Err(problem)),
    };
    if params.get("intent") == "preview" {
        return form::page(&session, action, &params, None).await;
    }
    match run(&session, action, &params).await {
        Ok(response) => response,
        Err(problem) => form::page(&session, action, &params, Some(&problem)).await,
    }
}

async fn run(session: &Session, action: &Action, params: &Params) -> api::Result<Response> {
    if let Some(name) = action.confirm.map(|name| fill_text(name, params))
        && params.get("confirm") != name
    {
        return Err(api::problem(
            400,
            format!("Nothing was changed. To confirm, type {name}."),
        ));
    }
    let call = action.call(params)?;
    let open = |page| {
        let page = fill_path(page, params);
        let separator = if page.contains('?') { '&' } else { '?' };
        Redirect::to(&format!("{page}{separator}done=1")).into_response()
    };
    let (title, explanation, secret) = match action.then {
        Then::Return => return session.api.send(call).await.map(|()| open(action.page)),
        Then::Open(page) => return session.api.send(call).await.map(|()| open(page)),
        Then::ShowToken => {
            let token: NewToken = session.api.send(call.returning()).await?;
            (
                format!("Token {} created", token.name),
                "Save it now. It is shown only once.",
                token.token,
            )
        }
        Then::ShowSatelliteCommand => {
            let node: Node = session.api.send(call.returning()).await?;
            let command = satellite_command(session, &node, params.get("address")).await?;
            (
                format!("Node {} registered", node.name),
                "Run this on the node as root. The join token works once.",
                command,
            )
        }
    };
    let content = html! {
        h1 { (title) }
        section.card { p { (explanation) } (widgets::command(&secret)) p { a.button.primary href=(fill_path(action.page, params)) { "Done" } } }
    };
    Ok(layout::form_page(Some(&session.frame()), &title, &content).into_response())
}

async fn satellite_command(session: &Session, node: &Node, address: &str) -> api::Result<String> {
    let controllers: Vec<Controller> = session.api.list("/controllers").await?;
    let spec = JoinTokenSpec {
        role: MemberRole::Node,
        name: node.name.clone(),
    };
    let token = session.api.send(calls::create_join_token(&spec)).await?;
    let port = stor_input::address::host_and_port(address)
        .ok()
        .and_then(|(_, port)| port);
    let port = port.unwrap_or(stor_input::address::DATA_PORT);
    Ok(stor_api::satellite_command::start(
        node,
        port,
        &controllers,
        &token,
    ))
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::json;

    use super::*;

    fn action(id: &str) -> &'static Action {
        all().find(|action| action.id == id).unwrap()
    }

    #[test]
    fn every_action_is_the_operation_that_it_names() {
        let document = stor_rest::openapi();
        let shape = |path: &str| {
            path.split('/')
                .map(|part| if part.starts_with('{') { "*" } else { part })
                .collect::<Vec<_>>()
                .join("/")
        };
        for action in all() {
            let (method, path) = action.request.split_once(' ').unwrap();
            let path = path.split('?').next().unwrap();
            let mut paths = document["paths"].as_object().unwrap().iter();
            let (_, item) = paths
                .find(|(documented, _)| shape(documented) == shape(&format!("/api/v1{path}")))
                .unwrap();
            assert_eq!(
                item[method.to_lowercase()]["operationId"],
                action.operation,
                "{}",
                action.id
            );
            assert!(
                method != "DELETE"
                    || action.confirm.is_some()
                    || ["volume-detach", "backup-cancel"].contains(&action.id),
                "{}",
                action.id
            );
        }
    }

    #[test]
    fn one_form_gives_the_request_and_the_command() {
        let params = Params::parse(b"name=db1&size_bytes=10+GiB&tags=ssd,+fast&replicas=3&class=");
        let create = action("volume-create");
        let body = json!({"name": "db1", "size_bytes": 10_u64 << 30, "tags": ["ssd", "fast"], "replicas": 3});
        assert_eq!(
            create.request(&params).unwrap(),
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
        assert!(create.request(&Params::parse(form.as_bytes())).is_err());
        let params = Params::parse(format!("{form}&repeated=+a+b").as_bytes());
        let credentials = json!({"access_key_id": "id", "secret_access_key": "key"});
        let body = json!({"name": "r", "url": "s3://b", "credentials": credentials, "passphrase": " a b"});
        assert_eq!(create.request(&params).unwrap().2, Some(body));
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
                "remote=r&proxy=http://u:p@h&no_region=on&virtual_hosted=no",
                json!({"proxy": "http://u:p@h", "region": "", "virtual_hosted": false}),
                "storctl remote set r --region '' --proxy-file FILE --no-virtual-hosted",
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
            assert_eq!(action(id).request(&params).unwrap().2, Some(body));
            assert_eq!(action(id).command(&params), command);
        }
    }

    #[test]
    fn the_owner_of_a_backup_is_in_the_query() {
        let params = Params::parse(b"remote=r&volume=v&backup=b&tenant=t");
        let path = "/remotes/r/backups/v/b?tenant=t".to_owned();
        assert_eq!(
            action("backup-delete").request(&params).unwrap(),
            (Method::DELETE, path, None)
        );
    }

    #[test]
    fn user_text_cannot_change_the_path_or_the_command() {
        let params = Params::parse(b"volume=../tokens/a?force=1';reboot");
        let delete = action("volume-delete");
        assert_eq!(
            delete.request(&params).unwrap().1,
            "/volumes/..%2Ftokens%2Fa%3Fforce%3D1%27%3Breboot"
        );
        assert_eq!(
            delete.command(&params),
            r"storctl volume delete '../tokens/a?force=1'\'';reboot'"
        );
    }
}
