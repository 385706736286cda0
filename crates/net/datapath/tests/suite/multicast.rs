//! Tests against the real kernel that a replica's multicast and broadcast are noticed, and nothing else is. Needs root.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use gantry_datapath::MulticastUse;
use gantry_model::ReplicaId;
use gantry_netplan::mapped_ipv6;

use crate::lab::{Lab, eventually, request_udp};

fn use_of(lab: &Lab, id: ReplicaId) -> (bool, bool) {
    let node = &lab.nodes[0];
    let datapath = Arc::clone(&node.datapath);
    let found = node
        .machine
        .run(move || async move { datapath.multicast_use(id).await });
    let MulticastUse { multicast, broadcast } = found.expect("the namespace can be entered");
    (multicast, broadcast)
}

/// Sends as many datagrams as a discovery protocol would within seconds.
fn send(from: &str, to: &str) -> io::Result<()> {
    let socket = UdpSocket::bind(from)?;
    socket.set_broadcast(true)?;
    (0..10).try_for_each(|_| socket.send_to(b"hello", to).map(drop))
}

#[test]
fn only_the_multicast_and_broadcast_of_programs_are_noticed() {
    let mut lab = Lab::start(1);
    lab.enable_ipv6();
    let quiet = lab.nodes[0].replica(11);
    for (id, from, to, expected) in [
        (12, "0.0.0.0:0", "239.6.7.8:9", (true, false)),
        (13, "0.0.0.0:0", "255.255.255.255:9", (false, true)),
        (14, "[::]:0", "[ff05::c]:9", (true, false)),
    ] {
        let sender = lab.nodes[0].replica(id);
        for peer in [
            SocketAddr::from((sender.address, 80)),
            SocketAddr::from((mapped_ipv6(sender.address), 80)),
        ] {
            eventually("unicast arrives", || quiet.run(move || request_udp(peer)).is_ok());
        }
        assert_eq!(use_of(&lab, sender.id), (false, false), "{to}");
        sender
            .run(move || async move { send(from, to) })
            .expect("sending reports no error");
        assert_eq!(use_of(&lab, sender.id), expected, "{to}");
    }

    let listener = lab.nodes[0].replica(15);
    let joined = listener.run(|| async {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.join_multicast_v4(&Ipv4Addr::new(239, 6, 7, 8), &Ipv4Addr::UNSPECIFIED)?;
        io::Result::Ok(socket)
    });
    let _socket = joined.expect("joining reports no error");
    eventually("the membership is noticed", || {
        use_of(&lab, listener.id) == (true, false)
    });

    assert_eq!(use_of(&lab, quiet.id), (false, false));
    assert_eq!(use_of(&lab, ReplicaId(99)), (false, false));
}
