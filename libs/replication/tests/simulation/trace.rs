//! Trace formatting: renders events and commands as short lines.

use stor_replication::body::Body;
use stor_replication::engine;
use stor_replication::extents::Extent;
use stor_replication::range::ByteRange;
use stor_replication::replica;
use stor_replication::wire::Header;

use super::disk::Data;

pub(crate) fn header(header: &Header, body: &Body<Data>) -> String {
    let body = match body {
        Body::None => String::new(),
        Body::Data(data) => format!(" {:?}", &data.blocks[..data.blocks.len().min(2)]),
        Body::Bytes(bytes) => format!(" {} bytes", bytes.len()),
    };
    format!(
        "{:?} r{} op{} {} {}+{} {:?} f{}{body}",
        header.kind,
        header.replica,
        header.op,
        header.view,
        header.offset / 4096,
        header.length / 4096,
        header.status,
        header.flags,
    )
}

/// Renders extents with one character per block: `-` for a hole and `#` for data.
fn holes(extents: &[Extent]) -> String {
    let sign = |extent: &Extent| {
        let sign = if extent.hole { "-" } else { "#" };
        sign.repeat(extent.length as usize / 4096)
    };
    extents.iter().map(sign).collect()
}

pub(crate) fn replica_event(event: &replica::Event<Data>) -> String {
    match event {
        replica::Event::Request {
            conn,
            header: of,
            body,
        } => format!("c{conn} {}", header(of, body)),
        replica::Event::Open { conn, header: of, .. } => format!("c{conn} {}", header(of, &Body::None)),
        replica::Event::Disconnected { conn } => format!("c{conn} disconnected"),
        replica::Event::DiskDone { op, result } => {
            format!(
                "disk {op} {}",
                result.as_ref().map_or_else(|e| format!("{e:?}"), |_| "ok".into())
            )
        }
        replica::Event::ExtentsFound { op, extents } => format!("extents {op} {}", holes(extents)),
        replica::Event::TableStored { .. }
        | replica::Event::Checksums(_)
        | replica::Event::Fetched { .. } => format!("{event:?}"),
        replica::Event::TableRead { index, .. } => format!("table page {index} read"),
        replica::Event::Digested { op, digests, .. } => {
            let summary = digests
                .as_ref()
                .map(|digests| (digests.read, digests.units.len()));
            format!("digested {op} {summary:?}")
        }
        replica::Event::SnapshotDone { op, result } => format!("snapshot {op} {result:?}"),
        replica::Event::PagesStored { result } => format!("pages {result:?}"),
        replica::Event::Grown { size } => format!("grown to {size}"),
        replica::Event::DiskResponsive => "disk responds again".to_owned(),
        replica::Event::Closing => "closing".to_owned(),
        replica::Event::Format(format) => format!("{format:?}"),
        replica::Event::SpaceAvailable => "space available".to_owned(),
        replica::Event::Tick => "tick".into(),
    }
}

pub(crate) fn replica_command(command: &replica::Command<Data>) -> String {
    match command {
        replica::Command::Reply {
            conn,
            header: of,
            body,
        } => format!("c{conn} {}", header(of, body)),
        replica::Command::ReadTable { index, count } => format!("read {count} table pages from {index}"),
        replica::Command::Fetch(_) | replica::Command::PieceDone { .. } => format!("{command:?}"),
        replica::Command::CheckFreeSpace => "check free space".to_owned(),
        replica::Command::Drop { conn } => format!("drop c{conn}"),
        replica::Command::Disk { op, action } => match action {
            replica::DiskAction::Write { range, data, fua } => {
                format!(
                    "disk {op} write {}+{} {:?} fua {fua}",
                    range.offset / 4096,
                    range.len / 4096,
                    data.blocks[0]
                )
            }
            other => format!("disk {op} {other:?}"),
        },
        replica::Command::StorePages(pages) | replica::Command::StoreTable(pages) => {
            format!("store {:?}", pages.iter().map(|page| page.id).collect::<Vec<_>>())
        }
    }
}

pub(crate) fn request(request: &engine::Request<Data>) -> String {
    match request {
        engine::Request::Read(range) => format!("read {}", blocks(*range)),
        engine::Request::Write { range, data, fua } => {
            format!("write {} = {} fua {fua}", blocks(*range), data.blocks[0])
        }
        engine::Request::Zero { range, fua, .. } => format!("zero {} fua {fua}", blocks(*range)),
        engine::Request::Extents(range) => format!("extents {}", blocks(*range)),
        engine::Request::Flush => "flush".into(),
    }
}

/// Formats a range in blocks, with fractions if it is unaligned.
fn blocks(range: ByteRange) -> String {
    format!("{}+{}", range.offset as f64 / 4096.0, range.len as f64 / 4096.0)
}

pub(crate) fn engine_event(event: &engine::Event<Data>) -> String {
    match event {
        engine::Event::Submit { io, request: of } => format!("submit {io} {}", request(of)),
        engine::Event::Connected { replica, link } => format!("r{replica} link {} connected", link.0),
        engine::Event::Lost { replica, link } => format!("r{replica} link {} lost", link.0),
        engine::Event::Response { header: of, body, .. } => header(of, body),
        engine::Event::Row(row) => format!("row {}", self::row(row)),
        engine::Event::Outcome {
            proposal,
            row,
            rejection,
        } => {
            format!("outcome {proposal} {} {rejection:?}", self::row(row))
        }
        engine::Event::Snapshot(task) => format!("snapshot {task:?}"),
        engine::Event::ResyncNow => "resync now".to_owned(),
        engine::Event::Timeouts(timeouts) => format!("{timeouts:?}"),
        engine::Event::Scrub(task) => format!("scrub {task:?}"),
        engine::Event::Stop => "stop".into(),
        engine::Event::Tick => "tick".into(),
    }
}

pub(crate) fn row(row: &stor_replication::volume_row::VolumeRow) -> String {
    let members: Vec<String> = row.in_sync().map(|id| id.to_string()).collect();
    format!(
        "rev {} view {} in sync {{{}}} owner {:?}",
        row.revision,
        row.view,
        members.join(","),
        row.owner
    )
}

pub(crate) fn engine_command(command: &engine::Command<Data>) -> String {
    match command {
        engine::Command::Connect { replica, link } => format!("connect r{replica} link {}", link.0),
        engine::Command::Disconnect { replica, link } => format!("disconnect r{replica} link {}", link.0),
        engine::Command::Send { header: of, body, .. } => header(of, body),
        engine::Command::Propose { proposal, change } => format!("propose {proposal} {change:?}"),
        engine::Command::CompleteExtents { io, extents } => format!("complete {io} {}", holes(extents)),
        engine::Command::Complete { io, result } => {
            let text = match result {
                Ok(Some(data)) => format!("{:?}", data.blocks),
                Ok(None) => "ok".into(),
                Err(error) => format!("{error:?}"),
            };
            format!("complete {io} {text}")
        }
        engine::Command::StateChanged => "state changed".into(),
    }
}
