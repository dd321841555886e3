//! The protections of the console, against a stand-in for the API.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::routing::delete;
use axum::{Extension, Json};
use serde_json::json;
use tower::ServiceExt as _;

use super::*;

const TLS: ConnectionSecurity = ConnectionSecurity {
    is_encrypted: true,
    accepts_tokens: true,
};

struct Fixture {
    app: Router,
    token: String,
    /// The number of deletions that reached the API, without dry runs.
    deletions: Arc<AtomicUsize>,
}

struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

impl Fixture {
    fn new(operations: &'static [&str], security: ConnectionSecurity) -> Self {
        let ca = stor_pki::CertificateAuthority::generate().unwrap();
        let token = stor_pki::AccessToken::of(ca.pin(), "ann", "nonce").reveal();
        let bearer = format!("Bearer {token}");
        let identity = async move |headers: HeaderMap| {
            let identity = Json(json!({"name": "ann", "role": "operator", "operations": operations}));
            (headers[header::AUTHORIZATION] == bearer)
                .then_some(identity)
                .ok_or(StatusCode::UNAUTHORIZED)
        };
        let deletions = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&deletions);
        let remove = async move |request: Request| {
            counter.fetch_add(usize::from(request.uri().query().is_none()), Ordering::Relaxed);
            Json(json!({"steps": [], "placement": []}))
        };
        let api = Router::new()
            .route("/api/v1/own-token", get(identity))
            .route(
                "/api/v1/own-session",
                post(async || Json(json!({"secret": "session"}))),
            )
            .route("/api/v1/volumes/db1", delete(remove));
        Self {
            app: add_to(api).layer(Extension(security)),
            token,
            deletions,
        }
    }

    /// Sends a `POST` if there is a body, and otherwise a `GET`.
    async fn send(&self, path: &str, headers: &[(&str, &str)], body: Option<&str>) -> Reply {
        let mut request = Request::builder().uri(path).header("host", "c1:3370");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.method(if body.is_some() { "POST" } else { "GET" });
        let request = request
            .body(Body::from(body.unwrap_or_default().to_owned()))
            .unwrap();
        let (parts, body) = self.app.clone().oneshot(request).await.unwrap().into_parts();
        let body = String::from_utf8(axum::body::to_bytes(body, usize::MAX).await.unwrap().into()).unwrap();
        Reply {
            status: parts.status,
            headers: parts.headers,
            body,
        }
    }
}

#[tokio::test]
async fn login_sets_a_protected_cookie_and_stays_on_the_console() {
    let fixture = Fixture::new(&[], TLS);
    for (next, location) in [
        ("/ui/nodes", "/ui/nodes"),
        ("//example.com/ui/", "/ui"),
        ("/ui/%0d%0ax", "/ui"),
    ] {
        let reply = fixture
            .send(
                "/ui/login",
                &[],
                Some(&format!("token={}&next={next}", fixture.token)),
            )
            .await;
        assert_eq!(reply.headers[header::LOCATION], location);
        let cookie = "stor_session_3370=session; Path=/ui; HttpOnly; SameSite=Strict; Secure";
        assert_eq!(reply.headers[header::SET_COOKIE], cookie);
    }
    let rejected = fixture.send("/ui/login", &[], Some("token=wrong")).await;
    assert!(rejected.status == 401 && !rejected.headers.contains_key(header::SET_COOKIE));
    assert!(
        rejected.headers[header::CONTENT_SECURITY_POLICY]
            .to_str()
            .unwrap()
            .starts_with("default-src 'none'")
    );
    for cookie in ["other=1", "stor_session_3370=revoked"] {
        let reply = fixture.send("/ui/nodes", &[("cookie", cookie)], None).await;
        assert_eq!(reply.headers[header::LOCATION], "/ui/login?next=%2Fui%2Fnodes");
    }
}

#[tokio::test]
async fn a_login_link_works_once() {
    let fixture = Fixture::new(&[], TLS);
    assert_eq!(fixture.send("/ui/link", &[], Some("")).await.status, 401);
    let bearer = format!("Bearer {}", fixture.token);
    let created = fixture
        .send("/ui/link", &[("authorization", &bearer)], Some(""))
        .await;
    let created: serde_json::Value = serde_json::from_str(&created.body).unwrap();
    let link = created["url"]
        .as_str()
        .unwrap()
        .strip_prefix("https://c1:3370")
        .unwrap();
    assert!(
        fixture
            .send(link, &[], None)
            .await
            .headers
            .contains_key(header::SET_COOKIE)
    );
    let again = fixture.send(link, &[], None).await;
    assert!(again.status == 403 && !again.headers.contains_key(header::SET_COOKIE));
}

#[tokio::test]
async fn plaintext_from_another_machine_is_redirected_to_tls() {
    let fixture = Fixture::new(
        &[],
        ConnectionSecurity {
            is_encrypted: false,
            accepts_tokens: false,
        },
    );
    assert_eq!(
        fixture.send("/ui/login", &[], None).await.headers[header::LOCATION],
        "https://c1:3370/ui"
    );
}

#[tokio::test]
async fn a_deletion_needs_the_csrf_token_the_origin_and_the_name() {
    let fixture = Fixture::new(&["volumes_delete"], TLS);
    let cookie = format!("theme=dark; stor_session_3370={}", fixture.token);
    let path = "/ui/actions/volume-delete";
    let form = fixture
        .send(
            &format!("{path}?volume=db1&confirm=db1"),
            &[("cookie", &cookie)],
            None,
        )
        .await;
    let csrf = form
        .body
        .split("name=\"csrf\" value=\"")
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();
    let valid = format!("volume=db1&confirm=db1&csrf={csrf}");
    let own = ("origin", "https://c1:3370");
    for (origin, body, status, deletions) in [
        (own, "volume=db1&confirm=db1".to_owned(), 403, 0),
        (
            own,
            format!("volume=db1&confirm=db1&csrf={}", "0".repeat(64)),
            403,
            0,
        ),
        (("origin", "https://c1:8080"), valid.clone(), 403, 0),
        (("sec-fetch-site", "same-site"), valid.clone(), 403, 0),
        (own, format!("volume=db1&confirm=db2&csrf={csrf}"), 400, 0),
        (own, format!("{valid}&intent=preview"), 200, 0),
        (own, format!("{valid}&padding={}", "x".repeat(20_000)), 413, 0),
        (own, valid.clone(), 303, 1),
    ] {
        let reply = fixture
            .send(path, &[("cookie", &cookie), origin], Some(&body))
            .await;
        assert_eq!(
            (reply.status.as_u16(), fixture.deletions.load(Ordering::Relaxed)),
            (status, deletions),
            "{origin:?} {body:.90}"
        );
    }
}

#[tokio::test]
async fn text_in_a_link_stays_text() {
    let fixture = Fixture::new(&["volumes_delete"], TLS);
    let cookie = format!("stor_session_3370={}", fixture.token);
    let path = "/ui/actions/volume-delete?volume=%22%3E%3Cimg%20src=x%3E";
    let page = fixture.send(path, &[("cookie", &cookie)], None).await.body;
    assert!(
        page.contains("&quot;&gt;&lt;img src=x&gt;") && !page.contains("<img src=x"),
        "{page}"
    );
}

#[tokio::test]
async fn secrets_are_never_sent_back() {
    let fixture = Fixture::new(&["remotes_create"], TLS);
    let cookie = format!("stor_session_3370={}", fixture.token);
    let (path, headers) = ("/ui/actions/remote-create", [("cookie", cookie.as_str())]);
    let form = "name=r&url=s3://b&access_key_id=ZZ1&secret_access_key=ZZ2&session_token=ZZ3&passphrase=ZZ4";
    let page = fixture.send(&format!("{path}?{form}"), &headers, None).await.body;
    assert!(!page.contains("ZZ"), "{page}");
    let (_, csrf) = page.split_once("name=\"csrf\" value=\"").unwrap();
    let (csrf, _) = csrf.split_once('"').unwrap();
    // A preview, a mistyped passphrase, and a request that the API rejects.
    for (rest, status) in [
        ("intent=preview", 200),
        ("repeated=ZZ5", 400),
        ("repeated=ZZ4", 404),
    ] {
        let reply = fixture
            .send(path, &headers, Some(&format!("{form}&csrf={csrf}&{rest}")))
            .await;
        assert!(
            reply.status == status && !reply.body.contains("ZZ"),
            "{}",
            reply.body
        );
        assert!(reply.body.contains(r#"name="entered.passphrase""#));
    }
    // The form came back without the passphrase. Only the checkbox lets the request through to the API.
    let again = format!("name=r&url=s3://b&csrf={csrf}&entered.passphrase=yes");
    for (rest, status) in [("", 400), ("&omitted.passphrase=on", 404)] {
        let reply = fixture
            .send(path, &headers, Some(&format!("{again}{rest}")))
            .await;
        assert_eq!(reply.status, status, "{}", reply.body);
    }
}
