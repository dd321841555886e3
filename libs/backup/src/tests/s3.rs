//! The S3 backend, against MinIO and against scripted servers on loopback.

use std::sync::{Arc, mpsc};

use object_store::ObjectStoreExt as _;
use stor_test_support::minio::Minio;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::harness::{Image, MIB, Snapshot, VOLUME, files};
use super::repository::check_listing;
use crate::store::s3::S3;
use crate::store::{Mode, Part, connect};
use crate::{Credentials, ErrorKind, Patience, Repository, Secret, Settings};

fn settings(url: &str, endpoint: &str, id: &str, secret: &str) -> Settings {
    Settings {
        url: url.to_owned(),
        endpoint: Some(endpoint.to_owned()),
        credentials: Some(Credentials::AccessKey {
            id: Secret(id.to_owned()),
            secret: Secret(secret.to_owned()),
            session_token: None,
        }),
        ..Settings::default()
    }
}

#[tokio::test]
async fn minio_stores_lists_repairs_and_rejects() {
    let Some(minio) = Minio::start() else { return };
    let (id, secret) = (minio.access_key(), minio.secret_key());
    let url = format!("s3://{}/some prefix/a+b", minio.bucket());
    let mut right = settings(&url, minio.endpoint(), id, secret);
    right.passphrase = Some(Secret("passphrase".to_owned()));
    let error = Repository::open(&right, Patience::Background).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoRepository);
    Repository::create(&right, Patience::Background).await.unwrap();
    let repository = Repository::open(&right, Patience::Background).await.unwrap();
    assert!(!format!("{repository:?}").contains(secret));

    let first = Snapshot::first(Image::new(100 * MIB).write(1, 900..1100));
    first.back_up(&repository).await.unwrap();
    let volume = repository.volume(VOLUME, &Arc::default());
    let pack = volume.key("packs", volume.packs().await.unwrap()[2].0);
    let result = volume.store.put(&pack, vec!["short".into()], Mode::Create).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Exists);
    volume
        .store
        .put(&pack, vec!["short".into()], Mode::Overwrite)
        .await
        .unwrap();
    assert_eq!(
        first.verify(&repository).await.unwrap_err().kind(),
        ErrorKind::Damaged
    );
    let second = first.next(|image| image.write(2, [5]));
    second.back_up(&repository).await.unwrap();
    for snapshot in [first, second] {
        snapshot.assert_restores(&repository).await;
        snapshot.delete(&repository).await.unwrap();
    }
    assert_eq!(files(&minio.data_dir().join(minio.bucket())).len(), 1);
    assert!(repository.probe().await.unwrap().is_none());
    check_listing(&repository).await;
    super::sites::check_claims(&repository).await;

    for (url, id, secret, kind, message) in [
        (
            url.as_str(),
            "unknown-id",
            secret,
            ErrorKind::Denied,
            "the access key ID is unknown",
        ),
        (
            &url,
            id,
            "wrong-secret",
            ErrorKind::Denied,
            "the secret access key is wrong",
        ),
        (
            "s3://missing",
            id,
            secret,
            ErrorKind::NoRepository,
            "the bucket does not exist",
        ),
    ] {
        let settings = settings(url, minio.endpoint(), id, secret);
        let error = Repository::create(&settings, Patience::Background)
            .await
            .unwrap_err();
        let text = format!("{error:?}");
        assert!(error.kind() == kind && text.contains(message), "{text}");
        assert!(!text.contains(id) && !text.contains(secret), "{text}");
    }
}

/// Starts a server that sends these responses and then hangs. Returns its settings and the heads of its requests.
async fn serve(responses: Vec<(u16, String)>) -> (Settings, mpsc::Receiver<String>) {
    let (requests, received) = mpsc::sync_channel(responses.len());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for (status, body) in responses {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream
                .read_exact(&mut vec![0; length.unwrap_or(0)])
                .await
                .unwrap();
            // The first two bytes are sent as rclone does, whatever the status.
            let range = if head.contains("range: bytes=0-1") {
                "Content-Range: bytes 0-1/9\r\n"
            } else {
                ""
            };
            drop(requests.send(head));
            let response = format!(
                "HTTP/1.1 {status} X\r\n{range}Connection: close\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    (settings("s3://bucket", &endpoint, "KEYID", "secret"), received)
}

async fn create_with(responses: Vec<(u16, String)>, patience: Patience) -> Result<Repository, crate::Error> {
    Repository::create(&serve(responses).await.0, patience).await
}

fn failure(status: u16, code: &str) -> (u16, String) {
    (
        status,
        format!("<Error><Code>{code}</Code><AWSAccessKeyId>KEYID</AWSAccessKeyId></Error>"),
    )
}

#[tokio::test]
async fn throttling_is_retried() {
    let responses = vec![
        failure(503, "SlowDown"),
        failure(429, ""),
        (200, r#"{"format":1}"#.to_owned()),
    ];
    create_with(responses, Patience::Background).await.unwrap();
}

#[tokio::test]
async fn service_without_conditional_writes_is_supported() {
    let (absent, stored, refused) = (
        (404, String::new()),
        (200, String::new()),
        failure(501, "NotImplemented"),
    );
    let responses = vec![
        absent.clone(),
        refused.clone(),
        refused,
        stored.clone(),
        absent,
        stored,
    ];
    let (settings, requests) = serve(responses).await;
    let backend = connect(&settings, Patience::Background).await.unwrap();
    for key in ["first", "second"] {
        backend.put(key, vec!["data".into()], Mode::Create).await.unwrap();
    }
    // A refusal is not repeated, except once without the checksum, and it is remembered.
    let uploads = requests.try_iter().filter(|head| head.starts_with("PUT"));
    let headers: Vec<_> = uploads
        .map(|head| {
            (
                head.contains("if-none-match"),
                head.contains("x-amz-checksum-sha256"),
            )
        })
        .collect();
    assert_eq!(
        headers,
        [(true, true), (true, false), (false, true), (false, true)]
    );
}

#[tokio::test]
async fn service_that_ignores_or_rejects_a_condition_is_not_exclusive() {
    for (responses, expected) in [
        (vec![failure(412, "PreconditionFailed")], true),
        (vec![(200, String::new())], false),
        (vec![failure(501, "NotImplemented"); 2], false),
    ] {
        let backend = connect(&serve(responses).await.0, Patience::Interactive)
            .await
            .unwrap();
        assert_eq!(
            backend.creates_exclusively("key", "data".into()).await.unwrap(),
            expected
        );
    }
}

#[tokio::test]
async fn error_responses_are_classified_and_not_repeated() {
    for (status, code, kind) in [
        (503, "SlowDown", ErrorKind::Unavailable),
        (507, "XMinioStorageFull", ErrorKind::Full),
        (403, "QuotaExceeded", ErrorKind::Full),
        (403, "KEYID", ErrorKind::Denied),
        (400, "AuthorizationHeaderMalformed", ErrorKind::Invalid),
        (301, "PermanentRedirect", ErrorKind::Invalid),
    ] {
        let error = create_with(vec![failure(status, code); 3], Patience::Interactive)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert!(!format!("{error:?}").contains("KEYID"), "{error}");
    }
    let error = create_with(vec![(200, " ".repeat(20_000))], Patience::Background)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Damaged, "{error}");
}

#[tokio::test]
async fn silent_server_times_out() {
    let error = create_with(Vec::new(), Patience::Interactive).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn uploads_have_a_checksum_unless_the_service_rejects_it() {
    let done = || (200, String::new());
    let (settings, requests) = serve(vec![
        done(),
        failure(400, "InvalidArgument"),
        done(),
        failure(400, "Novel"),
    ])
    .await;
    let backend = connect(&settings, Patience::Background).await.unwrap();
    let put = || backend.put("key", vec!["data".into()], Mode::Overwrite);
    put().await.unwrap();
    put().await.unwrap();
    assert!(
        put()
            .await
            .unwrap_err()
            .to_string()
            .ends_with("(HTTP 400, Novel)")
    );
    let checksums: Vec<_> = requests
        .try_iter()
        .map(|head| head.contains("x-amz-checksum-sha256: "))
        .collect();
    assert_eq!(checksums, [true, true, false, false]);
}

#[tokio::test]
async fn range_with_status_200_is_accepted_and_an_ignored_range_is_final() {
    let (settings, _) = serve(vec![(200, "01".to_owned()), (200, "012345678".to_owned())]).await;
    let backend = connect(&settings, Patience::Background).await.unwrap();
    assert_eq!(
        backend.get("key", Part::Range(0..2)).await.unwrap().unwrap(),
        "01"
    );
    let error = backend.get("key", Part::Range(2..4)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
}

#[tokio::test]
async fn proxy_gets_its_password_and_the_virtual_host() {
    for (scheme, virtual_hosted, expected) in [
        (
            "http",
            false,
            "GET http://localhost:PORT/bucket/stor-repository.json ",
        ),
        (
            "http",
            true,
            "GET http://bucket.localhost:PORT/stor-repository.json ",
        ),
        ("https", true, "CONNECT bucket.localhost:PORT "),
    ] {
        let (mut settings, requests) = serve(vec![(407, String::new()); 3]).await;
        let proxy = settings.endpoint.take().unwrap();
        let (_, port) = proxy.rsplit_once(':').unwrap();
        settings.endpoint = Some(format!("{scheme}://localhost:{port}"));
        settings.proxy = Some(proxy.replace("://", "://id:hunter2%2F@"));
        settings.virtual_hosted = virtual_hosted;
        let error = Repository::open(&settings, Patience::Interactive)
            .await
            .unwrap_err();
        let text = format!("{error:?}");
        assert!(
            error.kind() == ErrorKind::Denied && text.contains(&proxy) && !text.contains("hunter2"),
            "{text}"
        );
        let head = requests.try_recv().unwrap();
        assert!(head.starts_with(&expected.replace("PORT", port)), "{head}");
        assert!(
            head.contains("uthorization: Basic aWQ6aHVudGVyMi8=\r\n"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn instance_credentials_bypass_the_proxy() {
    let key =
        r#"{"AccessKeyId":"ROLEKEY","SecretAccessKey":"s","Token":"t","Expiration":"2100-01-01T00:00:00Z"}"#;
    let (metadata, direct) = serve(["token", "role", key].map(|body| (200, body.to_owned())).into()).await;
    let (mut settings, proxied) = serve(vec![(200, String::new())]).await;
    settings.proxy = settings
        .endpoint
        .as_ref()
        .map(|url| url.replace("://", "://id:hunter2@"));
    settings.credentials = Some(Credentials::Instance);
    let builder = S3::new(&settings, "bucket".to_owned(), &[], Patience::Interactive)
        .unwrap()
        .builder;
    let client = builder
        .with_metadata_endpoint(metadata.endpoint.unwrap())
        .build()
        .unwrap();
    client.delete(&"key".into()).await.unwrap();
    let head = proxied.try_recv().unwrap();
    assert!(
        head.starts_with("DELETE http://") && head.contains("ROLEKEY"),
        "{head}"
    );
    assert_eq!(
        direct.try_iter().filter(|head| !head.contains("proxy-")).count(),
        3
    );
}

#[tokio::test]
async fn instance_without_a_role_is_not_taken_for_a_missing_bucket() {
    let (mut settings, _requests) = serve(vec![(200, "token".to_owned()), (404, String::new())]).await;
    settings.credentials = Some(Credentials::Instance);
    let store = S3::new(&settings, "bucket".to_owned(), &[], Patience::Interactive).unwrap();
    let client = store
        .builder
        .clone()
        .with_metadata_endpoint(settings.endpoint.unwrap())
        .build()
        .unwrap();
    let error = store.classify("delete", "key", &client.delete(&"key".into()).await.unwrap_err());
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.remedy().contains("IAM role"), "{error}");
}
