//! The dashboard: a single page that shows an operator the state of the cluster.
//!
//! The page is static and contains no data, so serving it requires no permission. Its scripts call
//! the same API as every other client, with the access token that the operator enters. The
//! dashboard is read-only. To revoke or break a lock, the operator copies a command from the page
//! and fills in the reason.

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::response::Redirect;
use axum::routing::get;
use lockring_client::wire::route;

use super::success::Success;

const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";

/// The path, content type and contents of each file that the page loads. The files are served
/// separately because the page's Content-Security-Policy forbids inline scripts and styles.
const FILES: [(&str, &str, &str); 10] = [
    ("/ui/page.css", CSS, include_str!("page.css")),
    ("/ui/page.js", JS, include_str!("page.js")),
    ("/ui/api.js", JS, include_str!("api.js")),
    ("/ui/commands.js", JS, include_str!("commands.js")),
    ("/ui/search.js", JS, include_str!("search.js")),
    ("/ui/ring.js", JS, include_str!("ring.js")),
    ("/ui/history.js", JS, include_str!("history.js")),
    ("/ui/timeline.js", JS, include_str!("timeline.js")),
    ("/ui/words.js", JS, include_str!("words.js")),
    ("/ui/elements.js", JS, include_str!("elements.js")),
];

/// Open the dashboard
///
/// Serves the web dashboard, which shows nodes, locks, sessions and rings.
#[utoipa::path(
    get, path = route::UI, tag = "node",
    responses((status = 200, body = String, content_type = "text/html", description = "The page.")),
)]
pub(super) async fn ui() -> Success {
    Success::page(include_str!("page.html"))
}

/// Adds the routes that are not part of the API: the dashboard's static files, and a redirect from
/// `/` to the dashboard.
pub(super) fn add_files(router: Router) -> Router {
    let redirect = get(|| async { Redirect::temporary(route::UI) });
    let mut router = router.route("/", redirect);
    for (path, content_type, text) in FILES {
        let file = get(move || async move { ([(CONTENT_TYPE, content_type)], text) });
        router = router.route(path, file);
    }
    router
}
