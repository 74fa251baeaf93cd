//! Lists the keys of JSON responses, and the keys that the manual documents.

use std::collections::BTreeSet;

use serde_json::Value;

/// Returns the path of every key, such as `servers[].disks[].path`. The path of an empty array ends with `[]`.
#[must_use]
pub fn keys_of(json: &Value) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    walk(json, "", &mut keys);
    keys
}

fn walk(json: &Value, path: &str, keys: &mut BTreeSet<String>) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                walk(value, &path, keys);
            }
        }
        Value::Array(elements) if elements.is_empty() => {
            keys.insert(format!("{path}[]"));
        }
        Value::Array(elements) => {
            elements.iter().for_each(|element| walk(element, &format!("{path}[]"), keys))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            keys.insert(path.to_owned());
        }
    }
}

/// Returns the keys in the tables of the section of `markdown` whose heading names the route. A key is the first cell
/// of a row, in backquotes.
#[must_use]
pub fn documented(markdown: &str, route: &str) -> BTreeSet<String> {
    let heading = format!("## `{route}`");
    let section = markdown.lines().skip_while(|line| *line != heading).skip(1);
    let section = section.take_while(|line| !line.starts_with("## "));
    let key = |line: &str| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    section.filter_map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_from_json_and_markdown() {
        let json = serde_json::json!({"a": 1, "b": [{"c": null}, {"d": "x"}], "e": [], "f": [["k", "v"]]});
        let found: Vec<String> = keys_of(&json).into_iter().collect();
        assert_eq!(found, ["a", "b[].c", "b[].d", "e[]", "f[][]"]);
        let text = "# API\n## `/x`\n| key | what |\n|---|---|\n| `a` | one |\n| `b[].c` | two |\n## `/y`\n| `z` | no |\n";
        let expected: Vec<String> = documented(text, "/x").into_iter().collect();
        assert_eq!(expected, ["a", "b[].c"]);
    }
}
