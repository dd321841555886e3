//! The routes of the LINSTOR API. No document lists them, so each one is requested.

use anyhow::{Context as _, ensure};
use stor_tests::http;

use super::fixture::Release;
use super::old_cluster;

const NOT_IMPLEMENTED: u16 = 501;

#[test]
fn no_route_is_removed() -> anyhow::Result<()> {
    old_cluster::with(Release::PREVIOUS, |cluster| {
        cluster.start_controller()?;
        cluster.get("/health")?;
        let socket = cluster.path("c1/api.sock");
        for route in cluster.release.text("interfaces/linstor-routes.txt")?.lines() {
            let (path, method) = route.split_once(' ').context("a route has no method")?;
            // The objects do not exist. A handler reports that, whereas an unknown route is "not implemented".
            let path = path.replace("{number}", "0").replace(['{', '}'], "");
            let response = http::request(&socket, method, &path, "")?;
            ensure!(
                response.status != NOT_IMPLEMENTED,
                "{route} is not served: {response:?}"
            );
            // The check above means nothing if a request is rejected before it is routed.
            let response = http::request(&socket, "PATCH", &path, "")?;
            ensure!(
                response.status == NOT_IMPLEMENTED,
                "PATCH {path} is not recognizable as unknown: {response:?}"
            );
        }
        Ok(())
    })
}
