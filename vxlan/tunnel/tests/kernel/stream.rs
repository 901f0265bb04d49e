use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use weft_test_support::server::Server;

use crate::namespace::Namespace;

/// Sends `bytes` of pseudo-random data between two namespaces over TCP and verifies every byte.
pub(crate) fn tcp(from: &Namespace, to: &Namespace, address: &str, bytes: usize) {
    let address: IpAddr = address.parse().unwrap();
    let listener = to.run(|| TcpListener::bind(SocketAddr::new(address, 0)).unwrap());
    let target = listener.local_addr().unwrap();
    let stream = from.run(|| {
        let stream = TcpStream::connect_timeout(&target, TIMEOUT);
        stream.unwrap_or_else(|error| panic!("{target}: {error}"))
    });
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = stream;
            stream.set_write_timeout(Some(TIMEOUT)).unwrap();
            for chunk in stamped(bytes) {
                stream.write_all(&chunk).unwrap();
            }
        });
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut at = 0;
        for expected in stamped(bytes) {
            let mut chunk = vec![0; expected.len()];
            stream
                .read_exact(&mut chunk)
                .unwrap_or_else(|error| panic!("read failed at offset {at}: {error}"));
            assert!(chunk == expected, "data is corrupt after offset {at}");
            at += chunk.len();
        }
    });
}

/// Returns `bytes` of data in chunks, with each kilobyte stamped with its offset. Generating every
/// byte would cost more than the transfer in an unoptimised build.
fn stamped(bytes: usize) -> impl Iterator<Item = Vec<u8>> {
    let pattern: Vec<u8> = Content::seeded(1).chunks(CHUNK).flatten().collect();
    (0..bytes).step_by(CHUNK).map(move |start| {
        let mut chunk = pattern.clone();
        for at in (0..CHUNK).step_by(1024) {
            chunk[at..at + 8].copy_from_slice(&((start + at) as u64).to_be_bytes());
        }
        chunk.truncate(bytes - start);
        chunk
    })
}

/// Sends a datagram of each size and verifies its echo. Retries lost datagrams and panics on
/// corrupt data.
pub(crate) fn udp(from: &Namespace, to: &Namespace, address: &str, sizes: &[usize]) {
    let address: IpAddr = address.parse().unwrap();
    let any: SocketAddr = match address {
        IpAddr::V4(_) => "0.0.0.0:0".parse().unwrap(),
        IpAddr::V6(_) => "[::]:0".parse().unwrap(),
    };
    let server = to.run(|| UdpSocket::bind(SocketAddr::new(address, 0)).unwrap());
    let target = server.local_addr().unwrap();
    let client = from.run(|| {
        let client = UdpSocket::bind(any).unwrap();
        client.connect(target).unwrap();
        client
    });
    client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();

    let _server = Server::udp_echo(server);
    for &size in sizes {
        echo(&client, size);
    }
}

fn echo(client: &UdpSocket, size: usize) {
    let datagram: Vec<u8> = Content::seeded(size as u64).chunks(size).flatten().collect();
    let mut back = vec![0; 65_536];
    for _ in 0..TRIES {
        client.send(&datagram).unwrap();
        while let Ok(len) = client.recv(&mut back) {
            if len == size {
                assert!(
                    back[..len] == datagram[..],
                    "the echo of a {size}-byte datagram is corrupt"
                );
                return;
            }
        }
    }
    panic!("no echo for a {size}-byte datagram");
}

/// A deterministic pseudo-random byte stream (xorshift, Marsaglia 2003).
pub(crate) struct Content(u64);

impl Content {
    pub(crate) fn seeded(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn chunks(mut self, bytes: usize) -> impl Iterator<Item = Vec<u8>> {
        let mut left = bytes;
        std::iter::from_fn(move || {
            let len = left.min(CHUNK);
            left -= len;
            (len > 0).then(|| {
                let words = std::iter::repeat_with(|| self.next().to_le_bytes());
                words.take(len.div_ceil(8)).flatten().take(len).collect()
            })
        })
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

const CHUNK: usize = 1 << 16;
const TIMEOUT: Duration = Duration::from_mins(1);
const TRIES: usize = 60;
