use std::time::Duration;

use crate::{
    lab::{Lab, Options, Underlay, eventually, inner_v4, inner_v6},
    stream,
};

/// Returns the ping payload size that yields an IPv4 packet of `mtu` bytes.
fn data(mtu: usize) -> usize {
    mtu - 28
}

#[test]
fn lower_path_mtu_is_reported_to_containers() {
    let lab = Lab::new(Options::default());
    let [one, two] = [lab.host(1), lab.host(2)];
    one.container.assert_pings(&inner_v4(2), data(1398));

    for host in [one, two] {
        host.namespace.ip("link set eth0 mtu 1400");
    }
    // An oversized packet makes the tunnel detect the new MTU immediately.
    let reported = eventually(Duration::from_secs(60), || {
        let output = one.container.ping(&inner_v4(2), data(1398));
        let text = format!("{output:?}");
        (text.contains("Frag needed") || text.contains("too long")).then_some(text)
    });
    assert!(reported.is_some(), "{:#?}", one.status(2));
    one.until(2, |status| status.path_mtu == Some(1400));
    one.container.assert_pings(&inner_v4(2), data(1400 - 82));
    stream::tcp(&one.container, &two.container, &inner_v4(2), 4 << 20);
    stream::tcp(&one.container, &two.container, &inner_v6(2), 4 << 20);
    // Datagrams without DF are fragmented.
    stream::udp(&one.container, &two.container, &inner_v4(2), &[1370, 3000]);
}

#[test]
fn tcp_stream_survives_mtu_decrease() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let lab = Lab::new(Options { underlay, ..Options::default() });
        let [one, two] = [lab.host(1), lab.host(2)];
        std::thread::scope(|scope| {
            let stream = scope.spawn(|| {
                stream::tcp(&one.container, &two.container, &inner_v4(2), 64 << 20);
            });
            one.until_counted(|counters| counters.total.sealed_bytes > 4 << 20);
            for host in [one, two] {
                host.namespace.ip("link set eth0 mtu 1380");
            }
            stream.join().unwrap();
        });
    }
}
