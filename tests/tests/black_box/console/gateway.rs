//! What a browser, another page in it and another local user can do through a server and through `gantry console`.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, until};
use serde_json::Value;

use crate::console::proxy::{PROXY, Proxy, add_user, on_network};

const SERVER: &str = "https://10.77.0.1:7600";
const WHO_AM_I: &str = "gantry.api.v1.Access/WhoAmI";
const OWN_PAGE: &str = "sec-fetch-site: same-origin";

/// The two parts of a session.
struct Session {
    cookie: String,
    key: String,
}

/// A client of one gateway.
struct Browser<'a> {
    cluster: &'a Cluster,
    url: &'a str,
}

impl Browser<'_> {
    /// Returns the head and the body of a response.
    fn request(&self, path: &str, options: &[&str], headers: &[&str]) -> String {
        let mut curl = on_network(self.cluster, "curl");
        curl.args(["-sSik", "-m", "60"]).args(options);
        curl.args(headers.iter().flat_map(|header| ["-H", header]));
        output(curl.arg(format!("{}/{path}", self.url)))
    }

    fn try_log_in(&self, secret: &str, site: &str) -> String {
        let bearer = format!("authorization: Bearer {secret}");
        self.request("ui/session", &["-X", "POST"], &[&bearer, site])
    }

    fn log_in(&self, secret: &str) -> Session {
        let response = self.try_log_in(secret, OWN_PAGE);
        let (head, body) = response.split_once("\r\n\r\n").expect("a response has a head");
        let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: "));
        let (cookie, attributes) = cookie.and_then(|line| line.split_once(';')).expect(&response);
        assert!(attributes.contains("HttpOnly; SameSite=Strict"), "{head}");
        let is_secure = cookie.starts_with("__Host-") && attributes.contains("Secure");
        assert_eq!(is_secure, self.url.starts_with("https"), "{head}");
        let body: Value = serde_json::from_str(body).expect("the body is JSON");
        Session {
            cookie: format!("cookie: {cookie}"),
            key: body["key"].as_str().expect("a key").to_string(),
        }
    }

    /// Calls a method over gRPC-Web with an empty message.
    fn call(&self, method: &str, headers: &[&str]) -> String {
        let body = format!("@{}", self.cluster.manifest("empty", "\0\0\0\0\0"));
        let headers = [headers, &["content-type: application/grpc-web+proto"]].concat();
        // Over HTTP/2, curl 7.88 sometimes discards a refusal that arrives before it has sent the body.
        self.request(method, &["--http1.1", "--data-binary", &body], &headers)
    }

    fn call_as(&self, session: &Session, method: &str) -> String {
        self.call(method, &[&session.cookie, &session.key_header(), OWN_PAGE])
    }

    /// Returns a command that types a line into a shell in `shop/web`.
    fn terminal(&self, session: &Session, origin: &str, line: &str) -> Command {
        let mut python = on_network(self.cluster, "python3");
        python.args(["-c", include_str!("terminal.py"), self.url, "shop", "web", line]);
        python.arg(&session.cookie).arg(format!("origin: {origin}"));
        python.arg(format!(
            "sec-websocket-protocol: gantry.v1, gantry.session.{}",
            session.key
        ));
        python
    }
}

impl Session {
    fn key_header(&self) -> String {
        format!("x-gantry-session: {}", self.key)
    }
}

fn output(command: &mut Command) -> String {
    CommandOutput::of(&command.output().expect("the program can be run")).ok()
}

fn grpc_status(response: &str) -> &str {
    let (_, rest) = response.split_once("grpc-status:").expect(response);
    rest.lines().next().unwrap_or_default().trim()
}

fn http_status(response: &str) -> &str {
    response.split(' ').nth(1).expect(response)
}

/// Starts a proxy that does not depend on whether the binary has the console.
fn start_proxy(cluster: &Cluster) -> Proxy {
    let assets = cluster.dir().join("assets");
    std::fs::create_dir(&assets).expect("the directory can be created");
    std::fs::write(assets.join("index.html"), "page").expect("the file can be written");
    Proxy::start(cluster, &["--assets", &assets.to_string_lossy()])
}

fn code(link: &str) -> &str {
    link.split_once("#code=").expect("a link has a code").1
}

#[test]
fn a_session_needs_both_parts_and_its_own_origin_and_survives_a_server() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 3,
        agents: 0,
        lease_s: 20,
    });
    let token = add_user(cluster, "victor", "view");
    let mut proxy = start_proxy(cluster);
    let link = proxy.link();
    let [server, local] = [SERVER, PROXY].map(|url| Browser { cluster, url });
    let [viewer, _] = [&server, &local].map(|browser| check_viewer(browser, &token));

    // What a page sends to the proxy's port is of no use elsewhere, and a token alone makes the proxy read no body.
    let stolen = local.log_in(&token);
    let cookie = stolen.cookie.replace("gantry-session-7680", "__Host-gantry-session");
    assert_eq!(
        grpc_status(&server.call_as(&Session { cookie, ..stolen }, WHO_AM_I)),
        "16"
    );
    let bearer = format!("authorization: Bearer {token}");
    assert_eq!(
        grpc_status(&local.call("gantry.api.v1.Cluster/ClusterStatus", &[&bearer])),
        "16"
    );

    let headers = [viewer.cookie.as_str(), &viewer.key_header(), OWN_PAGE];
    for path in ["api/v1/namespaces", "v2/"] {
        assert_eq!(http_status(&server.request(path, &[], &headers)), "401", "{path}");
        assert_eq!(http_status(&local.request(path, &[], &headers)), "404", "{path}");
    }
    let rebound = local.request("ui/", &[], &["host: attacker.example:7680"]);
    assert_eq!(http_status(&rebound), "421");
    assert_eq!(http_status(&server.try_log_in(code(&link), OWN_PAGE)), "401");
    let admin = local.log_in(code(&link));
    assert_eq!(http_status(&local.try_log_in(code(&link), OWN_PAGE)), "401");

    let ended = local.log_in(code(&proxy.link()));
    let headers = [ended.cookie.as_str(), &ended.key_header(), OWN_PAGE];
    let logout = local.request("ui/session", &["-X", "DELETE"], &headers);
    assert!(logout.contains("Max-Age=0"), "{logout}");
    assert_eq!(grpc_status(&local.call_as(&ended, WHO_AM_I)), "16");

    cluster.process("server", "h1").kill();
    let url = &format!("https://{}:7600", Lab::address("h2"));
    assert!(Browser { cluster, url }.call_as(&viewer, WHO_AM_I).contains("victor"));
    until("the proxy uses another server", || {
        let response = local.call_as(&admin, "gantry.api.v1.Cluster/ListTokens");
        (grpc_status(&response) == "0").then_some(()).ok_or(response)
    });
}

#[test]
fn logging_out_ends_that_session_on_every_server() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 3,
        agents: 0,
        lease_s: 20,
    });
    let token = add_user(cluster, "victor", "view");
    let urls = ["h1", "h2", "h3"].map(|host| format!("https://{}:7600", Lab::address(host)));
    let browsers = urls.each_ref().map(|url| Browser { cluster, url });
    let ended = browsers[0].log_in(&token);
    let other = browsers[0].log_in(&token);
    for browser in &browsers {
        assert_eq!(grpc_status(&browser.call_as(&ended, WHO_AM_I)), "0");
    }

    let headers = [ended.cookie.as_str(), &ended.key_header(), OWN_PAGE];
    assert_eq!(
        http_status(&browsers[1].request("ui/session", &["-X", "DELETE"], &headers)),
        "204"
    );
    for browser in &browsers {
        until("the server has applied the logout", || {
            let response = browser.call_as(&ended, WHO_AM_I);
            (grpc_status(&response) == "16").then_some(()).ok_or(response)
        });
        assert_eq!(grpc_status(&browser.call_as(&other, WHO_AM_I)), "0");
    }
    let next = browsers[2].log_in(&token);
    assert_eq!(grpc_status(&browsers[2].call_as(&next, WHO_AM_I)), "0");
}

#[test]
fn a_manifest_that_expands_without_bounds_is_refused() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 0,
        lease_s: 20,
    });
    let bearer = format!("authorization: Bearer {}", add_user(cluster, "victor", "view"));
    let check = |pods: usize, containers: usize| {
        // With its defaults, each of these containers takes hundreds of bytes.
        let containers = vec!["{}"; containers].join(",");
        let pod =
            format!("---\napiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec: {{containers: [{containers}]}}\n");
        let message = field(1, pod.repeat(pods).as_bytes());
        let length = u32::try_from(message.len()).expect("it is small").to_be_bytes();
        let file = cluster.dir().join("request");
        std::fs::write(&file, [&[0][..], &length, &message].concat()).expect("the file can be written");
        let options = ["--data-binary", &format!("@{}", file.display())];
        let headers = [bearer.as_str(), "content-type: application/grpc-web+proto"];
        Browser { cluster, url: SERVER }.request("gantry.api.v1.Manifests/Check", &options, &headers)
    };
    let refused = check(17, 20_000);
    assert!(refused.contains("128%20MiB"), "{refused}");
    assert_eq!(grpc_status(&check(1, 1)), "0");
}

/// Encodes a length-delimited protobuf field of under 2 MiB.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let bits = |shift: usize| u8::try_from((content.len() >> shift) & 0x7f).expect("seven bits");
    [&[(number << 3) | 2, bits(0) | 0x80, bits(7) | 0x80, bits(14)], content].concat()
}

/// Logs in with a viewer's token, and checks what is needed to use that session and what it allows.
fn check_viewer(browser: &Browser<'_>, token: &str) -> Session {
    let other_port = "sec-fetch-site: same-site";
    assert_eq!(http_status(&browser.try_log_in(token, other_port)), "403");
    assert_eq!(http_status(&browser.try_log_in("guess", OWN_PAGE)), "401");
    let session = browser.log_in(token);
    let identity = browser.call_as(&session, WHO_AM_I);
    assert!(
        identity.contains("victor") && grpc_status(&identity) == "0",
        "{identity}"
    );
    let cookie = session.cookie.as_str();
    let key = session.key_header();
    for (headers, expected) in [
        (vec![cookie, OWN_PAGE], "16"),
        (vec![key.as_str(), OWN_PAGE], "16"),
        (vec![cookie, &key], "7"),
        (vec![cookie, &key, other_port], "7"),
    ] {
        assert_eq!(grpc_status(&browser.call(WHO_AM_I, &headers)), expected, "{headers:?}");
    }
    let denied = browser.call_as(&session, "gantry.api.v1.Cluster/ListTokens");
    assert_eq!(grpc_status(&denied), "7");
    for method in ["gantry.internal.v1.Recovery/Announce", "gantry.api.v1.Enrollment/Renew"] {
        assert_eq!(http_status(&browser.call_as(&session, method)), "404", "{method}");
    }
    let root = browser.request("", &[], &["accept: text/html"]);
    assert!(root.contains("location: /ui/"), "{root}");
    session
}

#[test]
fn the_terminal_is_authorized_audited_and_closed_when_its_user_is_removed() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:1"]);
    let manifest = "name: shop\nservices:\n  web: {image: 'busybox:1', command: [sleep, '1000']}\n";
    let manifest = cluster.manifest("compose.yaml", manifest);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    let viewer = add_user(cluster, "victor", "view");
    let mut proxy = start_proxy(cluster);
    proxy.link();
    for (url, user) in [(SERVER, "erin"), (PROXY, "eve")] {
        let browser = Browser { cluster, url };
        let editor = browser.log_in(&add_user(cluster, user, "edit"));
        let typed = output(&mut browser.terminal(&editor, url, "echo $((6 * 7)); exit 3"));
        assert!(typed.starts_with("42\nexit 3\n{\"code\":0,"), "{typed}");
        let audit = cluster.json(&["audit"]).expect("the audit log can be read");
        let mut records = audit.as_array().into_iter().flatten();
        assert!(records.any(|record| record["user"] == user && record["resource"] == "replicas/exec"));

        let foreign = output(&mut browser.terminal(&editor, &url.replace(":76", ":86"), "exit"));
        assert_eq!(foreign, "HTTP 403\n");
        let denied = output(&mut browser.terminal(&browser.log_in(&viewer), url, "exit"));
        assert!(denied.starts_with("{\"code\":7,"), "{denied}");

        let open = browser
            .terminal(&editor, url, "echo open")
            .stdout(Stdio::piped())
            .spawn();
        let mut open = open.expect("Python can be run");
        let mut lines = BufReader::new(open.stdout.take().expect("a pipe"))
            .lines()
            .map_while(Result::ok);
        assert_eq!(lines.next().as_deref(), Some("open"));
        let _ = cluster.gantry(&["user", "rm", user]).ok();
        let last = lines.last().unwrap_or_default();
        assert!(open.wait().expect("Python exits").success());
        assert!(last.starts_with("{\"code\":16,"), "{last}");
    }
}
