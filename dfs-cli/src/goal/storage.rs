//! The text and JSON forms of the storage settings.

use std::time::Duration;

use dfs_proto::admin::{Cold, Settings};
use dfs_proto::words::duration_in_words;

use crate::output::Pairs;

/// Adds a line for each setting that is set.
pub(crate) fn describe(settings: &Settings, page: &mut Pairs) {
    settings.class.iter().for_each(|class| page.plain("class", class));
    if let Some(Cold { code, after_s, class }) = &settings.cold {
        let when = match after_s {
            0 => "as soon as written".to_owned(),
            _ => format!("after {} without changes", duration_in_words(Duration::from_secs(*after_s))),
        };
        let class = class.as_ref().map(|class| format!(", in class {class}")).unwrap_or_default();
        page.plain("cold", format!("{code} {when}{class}"));
    }
}

pub(crate) fn cold_json(settings: &Settings) -> Option<serde_json::Value> {
    let Cold { code, after_s, class } = settings.cold.as_ref()?;
    Some(serde_json::json!({"code": code.to_string(), "after_s": after_s, "class": class}))
}
