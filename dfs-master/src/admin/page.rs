//! Serves the status page from files embedded in the binary. They hold no cluster data.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_admin::{Caller, Denied};

const HTML: &str = include_str!("page/page.html");
const LOGIN: &str = include_str!("page/login.html");
const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");
const ICON: &str = include_str!("page/page.svg");
const HTML_TYPE: &str = "text/html; charset=utf-8";

pub(super) fn routes() -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(CONTENT_TYPE, kind)], text).into_response() })
    };
    Router::new()
        .route("/", get(page))
        .route("/page.css", file("text/css; charset=utf-8", STYLE))
        .route("/page.js", file("text/javascript; charset=utf-8", SCRIPT))
        .route("/page.svg", file("image/svg+xml", ICON))
}

async fn page(Extension(caller): Extension<Caller>) -> Response {
    caller.check_reports().map_or_else(refusal, |()| ([(CONTENT_TYPE, HTML_TYPE)], HTML).into_response())
}

/// Returns the page that tells a browser's user how to log in.
pub(super) fn refusal(denied: Denied) -> Response {
    let mut message = denied.to_string();
    message[..1].make_ascii_uppercase();
    let marked = |(index, part): (usize, &str)| match index % 2 {
        0 => part.to_owned(),
        _ => format!("<code>{part}</code>"),
    };
    let message: String = message.split('`').enumerate().map(marked).collect();
    denied.respond(HTML_TYPE, LOGIN.replace("{message}", &message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bans constructs that the port's Content-Security-Policy would block, or that could interpret a name as markup.
    #[test]
    fn page_complies_with_the_content_security_policy() {
        for banned in [" style=", "<style", "onclick", "onload", "javascript:", "http://", "https://"] {
            assert!(!HTML.contains(banned) && !LOGIN.contains(banned), "{banned}");
        }
        assert_eq!(HTML.matches("<script").count(), 1);
        for banned in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "setAttribute(\"style\"",
        ] {
            assert!(!SCRIPT.contains(banned), "{banned}");
        }
        for method in ["POST", "PUT", "DELETE", "PATCH", "method:"] {
            assert!(!SCRIPT.contains(method), "{method}");
        }
    }

    #[test]
    fn script_uses_only_existing_element_ids() {
        let ids: Vec<&str> = HTML.split(" id=\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        for call in ["byId(\"", "fill(\""] {
            for id in SCRIPT.split(call).skip(1).filter_map(|rest| rest.split('"').next()) {
                assert!(ids.contains(&id), "{id}");
            }
        }
    }
}
