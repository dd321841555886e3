//! The route table. Each handler reads its request, calls the native API and builds the reply.

mod connections;
mod controller;
mod copies;
mod definitions;
mod disks;
mod groups;
mod interfaces;
mod nodes;
mod pools;
mod resources;
mod sizes;
mod snapshots;
mod views;
mod volume_definitions;

use std::pin::Pin;

use crate::client::Client;
use crate::input::Input;
use crate::reply::{Error, Reply, Result};

type Handler<'a> = Pin<Box<dyn Future<Output = Result<Reply>> + Send + 'a>>;

/// Selects the handler for a path below `/v1`.
#[rustfmt::skip]
pub(crate) fn route<'a>(c: &'a Client, method: &'a str, path: &'a [&'a str], i: &'a Input<'a>) -> Handler<'a> {
    match (method, path) {
        ("GET", ["controller", "properties"]) => Box::pin(controller::properties(c)),
        ("POST", ["controller", "properties"]) => Box::pin(controller::modify(c, i)),
        ("DELETE", ["controller", "properties", key @ ..]) => Box::pin(controller::delete_property(c, key)),
        ("GET", ["key-value-store"]) => Box::pin(controller::stores(c, None, i)),
        ("GET", ["key-value-store", name]) => Box::pin(controller::stores(c, Some(name), i)),
        ("PUT", ["key-value-store", name]) => Box::pin(controller::modify_store(c, name, i)),
        ("DELETE", ["key-value-store", name]) => Box::pin(controller::delete_store(c, name)),
        ("GET", ["remotes"]) => Box::pin(async { Ok(controller::no_remotes()) }),
        ("GET", ["remotes", "s3" | "linstor" | "ebs"] | ["error-reports"]) => Box::pin(async { Ok(Reply::list([])) }),

        ("GET", ["nodes"]) => Box::pin(nodes::list(c, i)),
        ("POST", ["nodes"]) => Box::pin(nodes::create(c, i)),
        (_, ["nodes", node, rest @ ..]) => of_node(c, (method, rest), node, i),
        ("GET", ["node-connections"]) => Box::pin(connections::list(c, None, i)),
        ("GET", ["node-connections", a, b]) => Box::pin(connections::get(c, None, (a, b))),
        ("PUT", ["node-connections", a, b]) => Box::pin(connections::modify(c, None, (a, b), i)),

        ("GET", ["view", "storage-pools"]) => Box::pin(pools::list(c, None, i)),
        ("GET", ["storage-pool-definitions"]) => Box::pin(pools::definitions(c, i)),
        ("GET", ["physical-storage"]) => Box::pin(disks::list(c, i)),
        ("GET", ["physical-storage", node]) => Box::pin(disks::list_on(c, node)),
        ("POST", ["physical-storage", node]) => Box::pin(disks::create_pool(c, node, i)),

        ("GET", ["resource-groups"]) => Box::pin(groups::list(c, i)),
        ("POST", ["resource-groups"]) => Box::pin(groups::create(c, i)),
        ("POST", ["resource-groups", "adjustall"]) => Box::pin(groups::adjust(c, None, i)),
        (_, ["resource-groups", group, rest @ ..]) => of_group(c, (method, rest), group, i),
        ("POST", ["queries", "resource-groups", "query-all-size-info"]) => Box::pin(sizes::of_all_groups(c, i)),
        ("OPTIONS", ["query-max-volume-size"]) => Box::pin(sizes::candidates(c, None, i)),

        ("GET", ["resource-definitions"]) => Box::pin(definitions::list(c, i)),
        ("POST", ["resource-definitions"]) => Box::pin(definitions::create(c, i)),
        (_, ["resource-definitions", name, "resources", node, rest @ ..]) => of_resource(c, (method, rest), name, node, i),
        (_, ["resource-definitions", name, rest @ ..]) => of_definition(c, (method, rest), name, i),
        ("GET", ["view", "resources"]) => Box::pin(views::resources(c, None, i)),
        ("GET", ["view", "snapshots"]) => Box::pin(snapshots::list(c, None, i)),
        ("POST", ["actions", "snapshot", "multi"]) => Box::pin(snapshots::create_group(c, i)),
        _ => unsupported(),
    }
}

type Route<'a> = (&'a str, &'a [&'a str]);

#[rustfmt::skip]
fn of_node<'a>(c: &'a Client, route: Route<'a>, node: &'a str, i: &'a Input<'a>) -> Handler<'a> {
    match route {
        ("GET", []) => Box::pin(nodes::get(c, node)),
        ("PUT", []) => Box::pin(nodes::modify(c, node, i)),
        ("DELETE", []) => Box::pin(nodes::delete(c, node)),
        ("DELETE", ["lost"]) => Box::pin(nodes::lost(c, node)),
        ("PUT", ["evacuate"]) => Box::pin(nodes::evacuate(c, node, i)),
        ("PUT", ["restore"]) => Box::pin(nodes::restore(c, node, i)),
        ("PUT", ["reconnect"]) => Box::pin(nodes::reconnect(c, node)),
        ("GET", ["net-interfaces"]) => Box::pin(interfaces::list(c, node, i)),
        ("POST", ["net-interfaces"]) => Box::pin(interfaces::create(c, node, i)),
        ("GET", ["net-interfaces", name]) => Box::pin(interfaces::get(c, node, name)),
        ("PUT", ["net-interfaces", name]) => Box::pin(interfaces::modify(c, node, name, i)),
        ("DELETE", ["net-interfaces", name]) => Box::pin(interfaces::delete(c, node, name)),
        ("GET", ["storage-pools"]) => Box::pin(pools::list(c, Some(node), i)),
        ("POST", ["storage-pools"]) => Box::pin(pools::create(c, node, i)),
        ("GET", ["storage-pools", name]) => Box::pin(pools::get(c, node, name)),
        ("PUT", ["storage-pools", name]) => Box::pin(pools::modify(c, node, name, i)),
        ("DELETE", ["storage-pools", name]) => Box::pin(pools::delete(c, node, name)),
        _ => unsupported(),
    }
}

#[rustfmt::skip]
fn of_group<'a>(c: &'a Client, route: Route<'a>, group: &'a str, i: &'a Input<'a>) -> Handler<'a> {
    match route {
        ("GET", []) => Box::pin(groups::get(c, group)),
        ("PUT", []) => Box::pin(groups::modify(c, group, i)),
        ("DELETE", []) => Box::pin(groups::delete(c, group)),
        ("POST", ["adjust"]) => Box::pin(groups::adjust(c, Some(group), i)),
        ("POST", ["spawn"]) => Box::pin(definitions::spawn(c, group, i)),
        ("GET", ["volume-groups"]) => Box::pin(groups::volume_groups(c, group)),
        ("POST", ["volume-groups"]) => Box::pin(groups::create_volume_group(c, group, i)),
        ("GET", ["volume-groups", number]) => Box::pin(groups::volume_group(c, group, number)),
        ("PUT", ["volume-groups", number]) => Box::pin(groups::modify_volume_group(c, group, number, i)),
        ("DELETE", ["volume-groups", number]) => Box::pin(groups::delete_volume_group(c, group, number)),
        ("POST", ["query-size-info"]) => Box::pin(sizes::of_group(c, group, i)),
        ("GET", ["query-max-volume-size"]) => Box::pin(sizes::candidates(c, Some(group), i)),
        _ => unsupported(),
    }
}

#[rustfmt::skip]
fn of_definition<'a>(c: &'a Client, route: Route<'a>, name: &'a str, i: &'a Input<'a>) -> Handler<'a> {
    match route {
        ("GET", []) => Box::pin(definitions::get(c, name, i)),
        ("PUT", []) => Box::pin(definitions::modify(c, name, i)),
        ("DELETE", []) => Box::pin(definitions::delete(c, name)),
        ("GET", ["sync-status"]) => Box::pin(views::sync_status(c, name)),
        ("GET", ["volume-definitions"]) => Box::pin(volume_definitions::list(c, name)),
        ("POST", ["volume-definitions"]) => Box::pin(volume_definitions::create(c, name, i)),
        ("GET", ["volume-definitions", number]) => Box::pin(volume_definitions::get(c, name, number)),
        ("PUT", ["volume-definitions", number]) => Box::pin(volume_definitions::modify(c, name, number, i)),
        ("DELETE", ["volume-definitions", number]) => Box::pin(volume_definitions::delete(c, name, number)),
        ("POST", ["autoplace"]) => Box::pin(resources::autoplace(c, name, i)),
        ("GET", ["resources"]) => Box::pin(views::resources(c, Some(name), i)),
        ("POST", ["resources"]) => Box::pin(resources::create(c, name, None, i)),
        ("GET", ["resource-connections"]) => Box::pin(connections::list(c, Some(name), i)),
        ("GET", ["resource-connections", a, b]) => Box::pin(connections::get(c, Some(name), (a, b))),
        ("PUT", ["resource-connections", a, b]) => Box::pin(connections::modify(c, Some(name), (a, b), i)),
        ("GET", ["snapshots"]) => Box::pin(snapshots::list(c, Some(name), i)),
        ("POST", ["snapshots"]) => Box::pin(snapshots::create(c, name, i)),
        ("GET", ["snapshots", snapshot]) => Box::pin(snapshots::get(c, name, snapshot)),
        ("DELETE", ["snapshots", snapshot]) => Box::pin(snapshots::delete(c, name, snapshot, i)),
        ("POST", ["snapshot-restore-volume-definition", snapshot]) => Box::pin(copies::restore_size(c, name, snapshot, i)),
        ("POST", ["snapshot-restore-resource", snapshot]) => Box::pin(copies::restore(c, name, snapshot, i)),
        ("POST", ["snapshot-rollback", snapshot]) => Box::pin(copies::roll_back(c, name, snapshot)),
        ("POST", ["clone"]) => Box::pin(copies::clone(c, name, i)),
        ("GET", ["clone", target]) => Box::pin(copies::clone_status(c, name, target)),
        _ => unsupported(),
    }
}

#[rustfmt::skip]
fn of_resource<'a>(c: &'a Client, route: Route<'a>, name: &'a str, node: &'a str, i: &'a Input<'a>) -> Handler<'a> {
    match route {
        ("GET", []) => Box::pin(views::resource(c, name, node)),
        ("POST", []) => Box::pin(resources::create(c, name, Some(node), i)),
        ("PUT", []) => Box::pin(resources::modify(c, name, node, None, i)),
        ("DELETE", []) => Box::pin(resources::delete(c, name, node)),
        ("POST", ["make-available"]) => Box::pin(resources::make_available(c, name, node, i)),
        ("POST", ["activate"]) => Box::pin(resources::activate(c, name, node)),
        ("POST", ["deactivate"]) => Box::pin(resources::deactivate(c, name, node)),
        ("PUT", ["toggle-disk", "diskless"] | ["toggle-disk", "diskless", _]) => Box::pin(resources::remove_disk(c, name, node)),
        ("PUT", ["toggle-disk", "diskful", pool @ ..]) if pool.len() < 2 => Box::pin(resources::add_disk(c, name, node, pool.first().copied())),
        ("PUT", ["migrate-disk", from, pool @ ..]) if pool.len() < 2 => Box::pin(resources::migrate_disk(c, name, (from, node), pool.first().copied())),
        ("GET", ["volumes"]) => Box::pin(views::volumes(c, name, node, None)),
        ("GET", ["volumes", number]) => Box::pin(views::volumes(c, name, node, Some(number))),
        ("PUT", ["volumes", number]) => Box::pin(resources::modify(c, name, node, Some(number), i)),
        _ => unsupported(),
    }
}

fn unsupported<'a>() -> Handler<'a> {
    let error = Error::unsupported("this request of LINSTOR's API").remedy(
        "the page \"LINSTOR clients\" of Stor's manual lists what is supported, and what to use instead",
    );
    Box::pin(std::future::ready(Err(error)))
}

/// Refuses any volume number except 0, for a new volume definition or volume group.
fn check_volume_number(number: Option<crate::input::Number>) -> Result<()> {
    if number.is_none_or(|number| number.0 == 0) {
        return Ok(());
    }
    Err(Error::unsupported("several volumes in one resource").remedy(
        "create a resource for each volume; `linstor snapshot create-multiple` snapshots them together",
    ))
}
