//! Rewrites the links in the response of a backend, so that they lead through the proxy.

use std::sync::LazyLock;

use regex::bytes::Regex;

/// Each element with its attributes that hold a URL. Source: the index of attributes in the HTML standard.
const LINKS: &str = "a:href applet:codebase area:href audio:src base:href blockquote:cite body:background \
    button:formaction command:icon del:cite embed:src form:action frame:longdesc frame:src head:profile html:manifest \
    iframe:longdesc iframe:src img:longdesc img:src img:usemap input:formaction input:src input:usemap ins:cite link:href \
    object:classid object:codebase object:data object:usemap q:cite script:src source:src video:poster video:src";

/// A comment, or a start tag with its name and attributes. Whatever has begun also matches without its end, so that the time to find
/// all of them is linear.
static TAG: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(?is-u)<!--.*?(?:-->|\z)|<([a-z][^\s/>]*)((?:[^>"']|"[^"]*"?|'[^']*'?)*)"#));

/// The name of an attribute, and its value in one of three groups.
static ATTRIBUTE: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(?s-u)([^\s=/]+)(?:\s*=\s*(?:"([^"]*)"?|'([^']*)'?|(\S+)))?"#));

/// The end of an element whose content is not markup.
static RAW_TEXT_END: LazyLock<Regex> = LazyLock::new(|| compile(r"(?i-u)</(?:script|style|textarea)"));

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// The addresses of one request.
pub struct Links<'a> {
    /// The path of the proxy, without a final slash.
    pub prefix: &'a str,
    /// The host that the client has requested.
    pub host: &'a str,
    /// The address and port of the backend.
    pub backend: String,
}

impl Links<'_> {
    /// Returns the URL for the client; `None` if it is relative or leads to another host.
    pub fn rewrite(&self, url: &str) -> Option<String> {
        let mut schemes = ["//", "http://", "https://"].into_iter();
        let (origin, path) = match schemes.find_map(|scheme| url.strip_prefix(scheme)) {
            Some(rest) => match rest.split_at(rest.find('/')?) {
                (host, path) if host == self.host => (url.strip_suffix(path)?, path),
                (host, path) if host == self.backend || Some(host) == self.backend.strip_suffix(":80") => ("", path),
                _ => return None,
            },
            None => ("", url),
        };
        let prefix = if path.starts_with(self.prefix) { "" } else { self.prefix };
        path.starts_with('/').then(|| format!("{origin}{prefix}{path}"))
    }

    /// Returns a page with its links rewritten; `None` if that would have more than `bytes_max`.
    pub fn rewrite_page(&self, page: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let mut rewritten = Vec::with_capacity(page.len());
        let mut copied = 0;
        let mut position = 0;
        while let Some(tag) = TAG.captures_at(page, position) {
            position = tag.get(0)?.end();
            let Some((element, attributes)) = tag.get(1).zip(tag.get(2)) else {
                continue;
            };
            let element = element.as_bytes().to_ascii_lowercase();
            for attribute in ATTRIBUTE.captures_iter(attributes.as_bytes()) {
                let value = (2..=4).find_map(|group| attribute.get(group));
                let Some(value) = value.filter(|_| is_link(&element, &attribute[1])) else {
                    continue;
                };
                if let Some(url) = str::from_utf8(value.as_bytes()).ok().and_then(|url| self.rewrite(url)) {
                    rewritten.extend_from_slice(&page[copied..attributes.start() + value.start()]);
                    rewritten.extend_from_slice(url.as_bytes());
                    copied = attributes.start() + value.end();
                }
                if rewritten.len() > bytes_max {
                    return None;
                }
            }
            if matches!(element.as_slice(), b"script" | b"style" | b"textarea") {
                let end = RAW_TEXT_END.find_at(page, position);
                position = end.map_or(page.len(), |end| end.end());
            }
        }
        rewritten.extend_from_slice(&page[copied..]);
        Some(rewritten)
    }
}

fn is_link(element: &[u8], attribute: &[u8]) -> bool {
    let mut links = LINKS.split(' ').filter_map(|link| link.split_once(':'));
    links.any(|(own, name)| own.as_bytes() == element && name.as_bytes().eq_ignore_ascii_case(attribute))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links() -> Links<'static> {
        Links {
            prefix: "/proxy",
            host: "api:7600",
            backend: "10.0.0.2:80".to_string(),
        }
    }

    #[test]
    fn only_absolute_paths_on_the_backend_get_the_prefix() {
        for (url, expected) in [
            ("/a/?b#c", Some("/proxy/a/?b#c")),
            ("/proxy/a", Some("/proxy/a")),
            ("http://10.0.0.2/a", Some("/proxy/a")),
            ("https://api:7600/a", Some("https://api:7600/proxy/a")),
            ("//example.org/a", None),
            ("a/b", None),
            ("mailto:a@example.org", None),
        ] {
            assert_eq!(links().rewrite(url).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn only_the_links_of_a_page_change() {
        let page = r#"<A title="a>b" HREF="@/a">x</A><img hidden src=@/b alt='/c'><!-- <a href="/d"> -->
            <script src='@/e'>"<a href='/f'>"</script><p href="/g"><form action="@/h"><a href="#;
        let original = page.replace('@', "");
        let rewritten = links().rewrite_page(original.as_bytes(), usize::MAX);
        assert_eq!(rewritten, Some(page.replace('@', "/proxy").into_bytes()));
        assert_eq!(links().rewrite_page(original.as_bytes(), 10), None);
    }
}
