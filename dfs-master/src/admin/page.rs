//! Serves the status page from files embedded in the binary. They hold no cluster data.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_admin::{Caller, Denied};

const HTML: &str = include_str!("page/page.html");
const LOGIN: &str = include_str!("page/login.html");
const STYLE: &str = include_str!("page/page.css");
/// The JavaScript modules by route. The page loads the first, which imports the others.
const SCRIPTS: [(&str, &str); 10] = [
    ("/page.js", include_str!("page/page.js")),
    ("/activity.js", include_str!("page/activity.js")),
    ("/chart.js", include_str!("page/chart.js")),
    ("/dom.js", include_str!("page/dom.js")),
    ("/format.js", include_str!("page/format.js")),
    ("/history.js", include_str!("page/history.js")),
    ("/lost.js", include_str!("page/lost.js")),
    ("/members.js", include_str!("page/members.js")),
    ("/table.js", include_str!("page/table.js")),
    ("/verdict.js", include_str!("page/verdict.js")),
];
const ICON: &str = include_str!("page/page.svg");
const HTML_TYPE: &str = "text/html; charset=utf-8";

pub(super) fn routes() -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(CONTENT_TYPE, kind)], text).into_response() })
    };
    let scripts = SCRIPTS.into_iter().fold(Router::new(), |router, (route, text)| {
        router.route(route, file("text/javascript; charset=utf-8", text))
    });
    scripts
        .route("/", get(page))
        .route("/page.css", file("text/css; charset=utf-8", STYLE))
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
        let markup = ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"];
        let inline = ["eval(", "setAttribute(\"style\""];
        let writes = ["POST", "PUT", "DELETE", "PATCH", "method:"];
        for (route, script) in SCRIPTS {
            for banned in markup.into_iter().chain(inline).chain(writes) {
                assert!(!script.contains(banned), "{route}: {banned}");
            }
        }
    }

    /// Returns the text between each occurrence of `prefix` and the next double quote.
    fn quoted_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
        text.split(prefix).skip(1).filter_map(|rest| rest.split('"').next()).collect()
    }

    #[test]
    fn scripts_use_only_existing_element_ids() {
        let ids = quoted_after(HTML, " id=\"");
        for (route, script) in SCRIPTS {
            for id in [quoted_after(script, "byId(\""), quoted_after(script, "new Table(\"")].concat() {
                assert!(ids.contains(&id), "{route}: {id}");
            }
        }
    }

    #[test]
    fn scripts_import_only_served_modules() {
        for (route, script) in SCRIPTS {
            for import in quoted_after(script, "} from \"") {
                let is_served = SCRIPTS.iter().any(|(served, _)| import.strip_prefix('.') == Some(*served));
                assert!(is_served, "{route}: {import}");
            }
        }
    }
}
