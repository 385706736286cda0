//! The layers that the builds of several namespaces share on a node.

use std::process::Stdio;

use gantry_tests::CommandOutput;

use super::{User, admin, start};

/// With a path, sends a descriptor of it through a socket in the cache mount. Without one, receives two descriptors, and writes through
/// the first once the second has arrived.
const RELAY: &str = r#"
#include <fcntl.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static int transfer(int channel, int file) {
    union { struct cmsghdr header; char bytes[CMSG_SPACE(sizeof file)]; } rights = {0};
    struct msghdr message = {.msg_control = &rights, .msg_controllen = sizeof rights};
    if (file < 0) {
        if (recvmsg(channel, &message, 0) < 0) _exit(2);
        memcpy(&file, CMSG_DATA(&rights.header), sizeof file);
        return file;
    }
    rights.header.cmsg_len = CMSG_LEN(sizeof file);
    rights.header.cmsg_level = SOL_SOCKET;
    rights.header.cmsg_type = SCM_RIGHTS;
    memcpy(CMSG_DATA(&rights.header), &file, sizeof file);
    return sendmsg(channel, &message, 0);
}

int main(int count, char **arguments) {
    struct sockaddr_un place = {AF_UNIX, "/cache/socket"};
    int channel = socket(AF_UNIX, SOCK_DGRAM, 0);
    if (count > 1) {
        while (connect(channel, (struct sockaddr *)&place, sizeof place) < 0) usleep(10000);
        return transfer(channel, open(arguments[1], O_WRONLY)) < 0;
    }
    if (bind(channel, (struct sockaddr *)&place, sizeof place) < 0) return 3;
    int kept = transfer(channel, -1);
    transfer(channel, -1);
    return write(kept, "altered", 7) != 7;
}
"#;

/// Yields the same layer in every build.
const STEP: &str = "echo genuine > /note && busybox touch -d @1000000000 /note";

#[test]
fn a_descriptor_that_outlives_a_build_step_changes_no_other_image() {
    let cluster = &start(1);
    let editor = User::add(cluster, "mallory", "--role edit -n other");
    let source = cluster.lab.write("h1", "context/relay.c", RELAY);
    let context = source.trim_end_matches("/relay.c");
    let compiled = cluster
        .lab
        .exec("h1", &["cc", "-static", "-o", &format!("{context}/relay"), &source]);
    let _ = compiled.ok();
    let arguments = |name: &str, command: &str| {
        let text = format!(
            "FROM busybox:1\nRUN --mount=type=bind,target=/context --mount=type=cache,target=/cache {command}\n"
        );
        let dockerfile = cluster.lab.write("h1", &format!("{name}.Dockerfile"), &text);
        format!("build -f {dockerfile} -t gantry.local/{name} {context}")
    };
    let keep = format!(
        "--context {} {}",
        editor.context,
        arguments("other/keep", "/context/relay")
    );
    let mut command = cluster.command("h1", &keep.split(' ').collect::<Vec<_>>());
    let keeper = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the CLI starts");
    let _ = editor
        .run(&arguments("other/give", &format!("{STEP} && /context/relay /note")))
        .ok();
    let _ = admin(cluster, &arguments("shop/app", STEP)).ok();
    let _ = editor.run(&arguments("other/signal", "/context/relay /dev/null")).ok();
    let _ = CommandOutput::of(&keeper.wait_with_output().expect("the CLI exits")).ok();

    let layers = |name: &str| {
        let image = format!("gantry.local/{name}");
        cluster
            .gantry_on(
                "h2",
                &["image", "inspect", "--format", "{{json .RootFS.Layers}}", &image],
            )
            .ok()
    };
    let shared = layers("other/give");
    assert_eq!(shared.matches("sha256:").count(), 2, "{shared}");
    assert_eq!(shared, layers("shop/app"));
    let note = cluster.gantry_on("h2", &["run", "--rm", "gantry.local/shop/app", "cat", "/note"]);
    assert_eq!(note.ok(), "genuine\n");
    let _ = admin(cluster, "image verify --node h2").ok();
}
