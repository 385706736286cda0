//! Hides the credentials of URLs in text that is shown to users or stored in an image.

/// Replaces the user name and password of every HTTP URL in `text`. The user name is hidden too, because it may be a
/// token.
#[must_use]
pub fn redact_credentials(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        redacted.push_str(before);
        redacted.push_str("://");
        rest = after;
        let is_http = before.ends_with("http") || before.ends_with("https");
        let authority = after.split(['/', '?', '#', ' ', '\t']).next().unwrap_or_default();
        if is_http && let Some(at) = authority.rfind('@') {
            redacted.push_str("xxxxx");
            rest = &after[at..];
        }
    }
    redacted + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_credentials_of_http_urls_are_hidden() {
        assert_eq!(
            redact_credentials("ADD http://me:p@ss@a/x https://token@b:8443 /"),
            "ADD http://xxxxx@a/x https://xxxxx@b:8443 /"
        );
        let plain = "ADD https://a/@scope/x http://b?to=me@c http://d me@e ssh://git@f/x.git /";
        assert_eq!(redact_credentials(plain), plain);
    }
}
