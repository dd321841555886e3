//! Client tests against a fake controller, which sends the next canned response on each connection.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    // canned responses are `Option`s, so that `None` can mean "close the connection"
    clippy::unnecessary_wraps
)]

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::calls;
use crate::calls::segment;
use crate::objects::Page;
use crate::objects::{AttachmentSpec, Disk, Plan};

struct Fake {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

/// Starts a fake controller. For a `None` response, it reads the request and closes the connection.
async fn fake(responses: Vec<Option<(u16, String)>>) -> Fake {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    tokio::spawn(async move {
        for response in responses {
            let (mut socket, _) = listener.accept().await.unwrap();
            let request = read_request(&mut socket).await;
            log.lock().unwrap().push(request);
            if let Some((status, body)) = response {
                let text = format!(
                    "HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
                socket.write_all(text.as_bytes()).await.unwrap();
            }
        }
    });
    Fake { url, requests }
}

async fn read_request(socket: &mut tokio::net::TcpStream) -> String {
    let mut text = Vec::new();
    let mut buffer = [0_u8; 4096];
    loop {
        let n = socket.read(&mut buffer).await.unwrap();
        text.extend_from_slice(&buffer[..n]);
        let so_far = String::from_utf8_lossy(&text).into_owned();
        if let Some((headers, body)) = so_far.split_once("\r\n\r\n") {
            let length = headers
                .to_lowercase()
                .lines()
                .find_map(|l| l.strip_prefix("content-length: ").map(str::to_owned));
            if body.len() >= length.map_or(0, |l| l.parse().unwrap()) {
                return so_far;
            }
        }
        assert!(n > 0, "incomplete request: {so_far}");
    }
}

fn client(urls: &[&str]) -> Client {
    Client::new(&Options {
        urls: urls.iter().map(|u| (*u).to_owned()).collect(),
        token_file: None,
        ca_file: None,
        timeout: Duration::from_secs(20),
    })
    .unwrap()
}

fn problem(status: u16, code: &str) -> Option<(u16, String)> {
    let problem = Problem {
        kind: format!("urn:stor:problem:{code}"),
        status,
        title: "what".into(),
        detail: "why".into(),
        remedy: "do".into(),
        placement: Vec::new(),
    };
    Some((status, serde_json::to_string(&problem).unwrap()))
}

fn page(names: &[&str], next: Option<&str>) -> Option<(u16, String)> {
    let items = names
        .iter()
        .map(|n| Disk {
            node: (*n).into(),
            path: "/dev/sdb".into(),
            size_bytes: 1,
            model: String::new(),
            serial: String::new(),
            rotational: false,
            in_use: String::new(),
            wipeable: false,
            version: String::new(),
            kind: String::new(),
            links: Vec::new(),
            pool: None,
        })
        .collect();
    let page = Page {
        items,
        next: next.map(str::to_owned),
    };
    Some((200, serde_json::to_string(&page).unwrap()))
}

/// Returns the URL of a closed port, by binding a listener and dropping it.
async fn closed_port_url() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    format!("http://{}", listener.local_addr().unwrap())
}

#[tokio::test]
async fn list_reads_all_pages() {
    let fake = fake(vec![page(&["a", "b"], Some("b")), page(&["c"], None)]).await;
    let filter = Filter {
        node: Some("n 1".into()),
        volume: None,
        tenant: None,
    };
    let disks = client(&[&fake.url]).disks(&filter).await.unwrap();
    assert_eq!(
        disks.iter().map(|d| d.node.as_str()).collect::<Vec<_>>(),
        ["a", "b", "c"]
    );
    let requests = fake.requests.lock().unwrap().clone();
    assert!(
        requests[0].starts_with("GET /api/v1/disks?node=n%201 "),
        "{}",
        requests[0]
    );
    assert!(
        requests[1].starts_with("GET /api/v1/disks?node=n%201&after=b "),
        "{}",
        requests[1]
    );
}

#[tokio::test]
async fn fails_over_when_controller_is_down_or_has_no_leader() {
    let dead = closed_port_url().await;
    let leaderless = fake(vec![problem(503, "no-leader")]).await;
    let good = fake(vec![page(&["a"], None)]).await;
    let disks = client(&[&dead, &leaderless.url, &good.url])
        .disks(&Filter::default())
        .await
        .unwrap();
    assert_eq!(disks.len(), 1);
    assert_eq!(leaderless.requests.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn call_fails_fast_without_quorum() {
    let dead = closed_port_url().await;
    let no_quorum = fake(vec![problem(503, "no-quorum"); 200]).await;
    let long_timeout_client = Client::new(&Options {
        urls: vec![dead, no_quorum.url.clone()],
        token_file: None,
        ca_file: None,
        // Longer than the test's time limit.
        timeout: Duration::from_hours(1),
    })
    .unwrap();
    let error = long_timeout_client.disks(&Filter::default()).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error:?}");
}

#[tokio::test]
async fn retried_delete_treats_not_found_as_success() {
    let fake = fake(vec![None, problem(404, "not-found")]).await;
    client(&[&fake.url])
        .send(calls::delete_volume("db1", true))
        .await
        .unwrap();
    let requests = fake.requests.lock().unwrap().clone();
    assert!(
        requests[0].starts_with("DELETE /api/v1/volumes/db1?force=true "),
        "{}",
        requests[0]
    );
    assert_eq!(requests.len(), 2);
}

#[tokio::test]
async fn delete_of_missing_object_returns_not_found() {
    let fake = fake(vec![problem(404, "not-found")]).await;
    let error = client(&[&fake.url])
        .send(calls::delete_volume("db1", false))
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::NotFound { retried: false, .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn http_status_maps_to_error_variant() {
    for (status, expected) in [
        (400, "Invalid"),
        (401, "Unauthorized"),
        (403, "Unauthorized"),
        (404, "NotFound"),
        (409, "Conflict"),
        (412, "Conflict"),
        (422, "Invalid"),
        (500, "Failed"),
    ] {
        let fake = fake(vec![problem(status, "x")]).await;
        let error = client(&[&fake.url]).volume("db1").await.unwrap_err();
        assert!(format!("{error:?}").starts_with(expected), "{status}: {error:?}");
        assert_eq!(error.problem().unwrap().remedy, "do");
        assert_eq!(error.to_string(), "what: why");
    }
}

#[tokio::test]
async fn response_from_non_controller_is_reported() {
    let fake = fake(vec![Some((404, "<html>nginx</html>".into()))]).await;
    let error = client(&[&fake.url]).status().await.unwrap_err();
    assert!(error.problem().unwrap().remedy.contains("URL"), "{error:?}");
    let other = self::fake(vec![Some((200, "hello".into()))]).await;
    std::assert_matches!(client(&[&other.url]).status().await, Err(Error::Answer { .. }));
}

#[tokio::test]
async fn unreachable_error_lists_every_url() {
    let (one, two) = (closed_port_url().await, closed_port_url().await);
    let short = client(&[&one, &two]).with_timeout(Duration::from_millis(300));
    let error = short.status().await.unwrap_err();
    assert!(
        matches!(error, Error::Unreachable { .. } | Error::TimedOut { .. }),
        "{error:?}"
    );
    let long = client(&[&one, &two]).status().await.unwrap_err();
    let Error::Unreachable { tried } = long else {
        panic!("{long:?}")
    };
    assert_eq!(
        tried.iter().map(|t| t.url.as_str()).collect::<Vec<_>>(),
        [one.as_str(), two.as_str()]
    );
}

#[tokio::test]
async fn unresponsive_controller_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let error = client(&[&url])
        .with_timeout(Duration::from_millis(200))
        .status()
        .await
        .unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error:?}");
}

#[tokio::test]
async fn plan_sends_same_request_with_dry_run() {
    let plan = Plan {
        steps: vec!["make replica".into()],
        ..Plan::default()
    };
    let fake = fake(vec![Some((200, serde_json::to_string(&plan).unwrap()))]).await;
    let spec = AttachmentSpec {
        node: "k1".into(),
        ..AttachmentSpec::default()
    };
    let got = client(&[&fake.url])
        .send(calls::attach("db1", &spec).dry_run())
        .await
        .unwrap();
    assert_eq!(got, plan);
    let requests = fake.requests.lock().unwrap()[0].clone();
    assert!(
        requests.starts_with("POST /api/v1/volumes/db1/attachments?dry_run=true "),
        "{requests}"
    );
    assert!(
        requests.ends_with(&serde_json::to_string(&spec).unwrap()),
        "{requests}"
    );
}

#[tokio::test]
async fn token_is_sent_but_omitted_from_debug_output() {
    let dir = std::env::temp_dir().join(format!("stor-api-token-{}", std::process::id()));
    let (secret, pin) = ("cd".repeat(16), "ef".repeat(32));
    let token = format!("storapi1-{}-{secret}-{pin}", "ab".repeat(6));
    std::fs::write(&dir, format!("{token}\n")).unwrap();
    let fake = fake(vec![page(&[], None)]).await;
    let options = Options {
        urls: vec![format!("{}/", fake.url)],
        token_file: Some(dir.clone()),
        ca_file: None,
        timeout: Duration::from_secs(20),
    };
    let client = Client::new(&options).unwrap();
    std::fs::remove_file(dir).unwrap();
    client.disks(&Filter::default()).await.unwrap();
    let requests = fake.requests.lock().unwrap()[0].to_lowercase();
    assert!(
        requests.contains(&format!("authorization: bearer {token}\r\n")),
        "{requests}"
    );
    assert!(!format!("{client:?}").contains(&secret));
}

#[test]
fn urls_are_validated() {
    let parse = |url: &str| {
        let options = Options {
            urls: vec![url.to_owned()],
            token_file: None,
            ca_file: None,
            timeout: Duration::from_secs(20),
        };
        let client = Client::new(&options).map_err(|e| e.to_string())?;
        Ok::<_, String>(client.urls()[0].clone())
    };
    assert_eq!(
        parse("http://127.0.0.1:3370/"),
        Ok("http://127.0.0.1:3370".into())
    );
    assert_eq!(parse("https://c1:3370"), Ok("https://c1:3370".into()));
    assert_eq!(parse("unix:/run/c1/api.sock"), Ok("unix:/run/c1/api.sock".into()));
    assert_eq!(parse("127.0.0.1:3370"), Ok("https://127.0.0.1:3370".into()));
    assert!(parse("http://c1:3370/api/v1").unwrap_err().contains("HOST:PORT"));
    assert!(parse("ftp://c1").unwrap_err().contains("http://"));
}

#[test]
fn path_segments_are_percent_encoded() {
    assert_eq!(segment("db-1.x_y~"), "db-1.x_y~");
    assert_eq!(segment("../a?b#c d/ä"), "..%2Fa%3Fb%23c%20d%2F%C3%A4");
    assert_eq!(segment(".."), "%2E%2E");
}

#[tokio::test]
async fn event_stream_resumes_on_another_controller() {
    let event = |seq: u64| {
        format!(
            "id: {seq}\ndata: {{\"seq\":{seq},\"time\":\"2026-01-01T00:00:00Z\",\"severity\":\"info\",\"kind\":\"k\",\"object\":\"o\",\"message\":\"m\"}}\n\n"
        )
    };
    let first = fake(vec![Some((200, format!(": hello\n\n{}{}", event(5), event(6))))]).await;
    let second = fake(vec![Some((200, format!("{}{}", event(6), event(7))))]).await;
    let mut stream = client(&[&first.url, &second.url]).follow_events(4);
    for expected in [5, 6, 7] {
        assert_eq!(stream.next().await.unwrap().seq, expected);
    }
    assert!(first.requests.lock().unwrap()[0].starts_with("GET /api/v1/events?watch=1&after=4 "));
    assert!(second.requests.lock().unwrap()[0].starts_with("GET /api/v1/events?watch=1&after=6 "));
}
