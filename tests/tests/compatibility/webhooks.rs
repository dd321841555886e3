//! The requests that the receiver of a webhook gets.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;

use serde_json::Value;
use stor_tests::wait;

use super::fixture::{self, Names, Release};
use super::old_cluster;

/// The fields whose values a receiver may match on.
const ENUMERATED: [&str; 4] = ["type", "health", "state", "severity"];

#[test]
fn nothing_is_removed_from_the_messages() -> anyhow::Result<()> {
    old_cluster::with(Release::PREVIOUS, |cluster| {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let url = format!("http://{}", listener.local_addr()?);
        let mut names = Names::new();
        let mut receive_until = |is_complete: &dyn Fn(&Names) -> anyhow::Result<()>| {
            wait::that(wait::LONG, "the messages have arrived", || {
                if let Ok((stream, _)) = listener.accept() {
                    add_request(&mut names, &stream)?;
                }
                Ok(is_complete(&names).map_err(|error| error.to_string()))
            })
        };
        cluster.start_controller()?;
        cluster.retry(&["webhook", "create", "probe", &url])?;
        thread::scope(|scope| {
            scope.spawn(|| cluster.storctl("admin", &["webhook", "test", "probe"]));
            receive_until(&|names| {
                anyhow::ensure!(names.contains("body.type = \"test\""), "{names:?}");
                anyhow::ensure!(names.contains("body.type = \"health.changed\""), "{names:?}");
                Ok(())
            })
        })?;
        // Some checks about the offline nodes clear, and others change.
        cluster.start_nodes()?;
        receive_until(&|names| fixture::check_names("webhook.txt", names))
    })
}

/// Accepts a request, and adds its method, its own headers and the structure of its body.
fn add_request(names: &mut Names, mut stream: &TcpStream) -> anyhow::Result<()> {
    stream.set_read_timeout(Some(wait::LONG))?;
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    for line in reader.by_ref().lines() {
        let line = line?;
        match line.split_once(' ') {
            None => break,
            Some(("content-length:", value)) => length = value.parse()?,
            Some(("content-type:", _)) => _ = names.insert(format!("header {line}")),
            Some((name, _)) if name.starts_with("webhook-") => _ = names.insert(format!("header {name}")),
            Some((method, _)) if !method.ends_with(':') => _ = names.insert(format!("method {method}")),
            Some(_) => {}
        }
    }
    add_value(names, "body", &serde_json::from_reader(reader.take(length))?);
    Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")?)
}

fn add_value(names: &mut Names, at: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                if ENUMERATED.contains(&key.as_str()) {
                    names.insert(format!("{at}.{key} = {field}"));
                }
                add_value(names, &format!("{at}.{key}"), field);
            }
        }
        Value::Array(items) => {
            for item in items {
                add_value(names, &format!("{at}[]"), item);
            }
        }
        Value::String(_) => _ = names.insert(format!("{at}: string")),
        Value::Null | Value::Bool(_) | Value::Number(_) => _ = names.insert(at.to_owned()),
    }
}
