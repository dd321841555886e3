//! Outages of the server under two clients. Each client writes under a lock that the other tries to take, and
//! both increment one counter under a third lock.

use std::fs;

use anyhow::ensure;
use rustix::process::Signal;

use super::client::Client;
use super::server::Server;
use super::{Export, with_export};

const CLIENTS: [&str; 2] = ["v1", "v2"];

struct Load<'a> {
    export: &'a Export<'a>,
    clients: [Client<'a>; 2],
}

impl<'a> Load<'a> {
    /// Starts the clients, and a server on node 0.
    fn start(export: &'a Export<'a>) -> anyhow::Result<(Self, Server<'a>)> {
        let [one, other] = CLIENTS;
        let mut clients = [Client::boot(export, one)?, Client::boot(export, other)?];
        export.list_clients(&CLIENTS)?;
        let server = Server::start(export, 0)?;
        for (client, name) in clients.iter_mut().zip(CLIENTS) {
            client.mount(false)?;
            client.vm.run(&format!("workload start hold /pod/{name}"))?;
        }
        for (client, rival) in clients.iter_mut().zip([other, one]) {
            client.vm.run(&format!(
                "workload start compete /pod/{rival} && workload start count /pod/counter"
            ))?;
        }
        Ok((Self { export, clients }, server))
    }

    fn check_progress(&mut self) -> anyhow::Result<()> {
        // The address may have moved.
        for command in ["ip neighbour flush all", "workload progress hold compete count"] {
            for client in &mut self.clients {
                client.vm.run(command)?;
            }
        }
        Ok(())
    }

    /// Stops everything, and verifies the files through a `ReadWriteOnce` mount on node 1.
    fn finish(mut self, server: Server<'_>) -> anyhow::Result<()> {
        self.check_progress()?;
        let (mut increments, mut pages) = (0, Vec::new());
        for client in &mut self.clients {
            client.stop("compete")?;
            increments += client.stop("count")?;
        }
        for client in &mut self.clients {
            pages.push(client.stop("hold")?);
            client.unmount()?;
        }
        server.stop()?;

        let pod = self.export.claim.pod(1, "reader")?;
        let counter: usize = fs::read_to_string(pod.path.join("counter"))?.trim().parse()?;
        ensure!(
            counter == increments,
            "the counter is {counter} after {increments} increments"
        );
        for (name, pages) in CLIENTS.into_iter().zip(pages) {
            let found = fs::read_to_string(pod.path.join(name))?;
            let expected = (1..=pages).map(|page| format!("{page:4095}"));
            ensure!(expected.eq(found.lines()), "{name} has lost a write");
        }
        pod.stop()
    }
}

#[test]
fn writes_and_locks_survive_the_death_of_the_servers_node() -> anyhow::Result<()> {
    with_export("NFS: a dead node", "ext4", |export| {
        let (mut load, server) = Load::start(export)?;
        server.cut_power()?;
        export.fence(0)?;
        let server = Server::start(export, 1)?;
        load.check_progress()?;

        server.kill_ganesha()?;
        load.finish(server)
    })
}

#[test]
fn frozen_server_that_resumes_after_its_replacement_changes_nothing() -> anyhow::Result<()> {
    with_export("NFS: a frozen node", "xfs", |export| {
        let (mut load, mut old) = Load::start(export)?;
        old.signal_node(Signal::STOP)?;
        export.fence(0)?;
        old.withdraw()?;
        let server = Server::start(export, 1)?;
        load.check_progress()?;

        old.signal_node(Signal::CONT)?;
        ensure!(old.wait_for_exit()?.code() == Some(1));
        load.finish(server)
    })
}

/// A connection through a Service stays with its pod when the endpoint changes.
#[test]
fn fenced_server_sends_no_error_to_clients_that_are_still_connected() -> anyhow::Result<()> {
    with_export("NFS: a fenced server", "ext4", |export| {
        let (mut load, mut frozen) = Load::start(export)?;
        frozen.signal_node(Signal::STOP)?;
        export.fence(0)?;
        export.claim.attach(1, false)?;
        frozen.signal_node(Signal::CONT)?;
        ensure!(frozen.wait_for_exit()?.code() == Some(1));
        frozen.withdraw()?;
        let mut running = Server::start(export, 1)?;
        load.check_progress()?;

        export.fence(1)?;
        ensure!(running.wait_for_exit()?.code() == Some(1));
        running.withdraw()?;
        load.finish(Server::start(export, 0)?)
    })
}
