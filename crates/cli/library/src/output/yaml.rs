//! Converts JSON to block-style YAML, quoting every string that a parser could read as another type.

use serde_json::Value;

/// Returns the YAML document, with a trailing newline.
pub fn to_yaml(value: &Value) -> String {
    let mut options = serde_saphyr::SerializerOptions::default();
    options.compact_list_indent = false;
    options.prefer_block_scalars = false;
    serde_saphyr::to_string_with_options(value, options).expect("every JSON value can be written as YAML")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn documents_are_block_style() {
        let value = json!({
            "name": "web",
            "ports": [80, {"target": 8080, "mode": "host"}, [1, 2]],
            "labels": {"a": "b: c", "empty": ""},
            "none": null, "list": [], "map": {}, "on": true
        });
        let expected = "\
name: web
ports:
  - 80
  - target: 8080
    mode: host
  - - 1
    - 2
labels:
  a: \"b: c\"
  empty: \"\"
none: null
list: []
map: {}
\"on\": true
";
        assert_eq!(to_yaml(&value), expected);
        assert_eq!(to_yaml(&json!([])), "[]\n");
        assert_eq!(to_yaml(&json!("x")), "x\n");
    }

    #[test]
    fn ambiguous_strings_are_quoted() {
        for text in [
            "",
            "yes",
            "No",
            "null",
            "1",
            "0777",
            "1.5",
            "1e3",
            "0x1f",
            "12:30:00",
            "2026-11-23",
            "- a",
            "a: b",
            "a #b",
            " a",
            "a ",
            "a\nb",
            "@x",
            "*x",
            "&x",
            "!x",
            "key:",
            "[x",
            "{x",
            "~",
            "+1",
            ".5",
        ] {
            assert!(to_yaml(&json!(text)).starts_with('"'), "{text:?}");
        }
        for text in [
            "web",
            "a:b",
            "nginx:1.27",
            "10.0.0.1/8",
            "sha256:ab",
            "a b",
            "/data",
            "KEY=value",
            "3 nodes",
            "é",
        ] {
            assert_eq!(to_yaml(&json!(text)), format!("{text}\n"), "{text:?}");
        }
    }
}
