//! Compares the parser with the `redis-protocol` crate on valid requests, and checks that it
//! rejects invalid requests.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;

use crate::fuzz::requests;
use crate::{Parsed, Parser};

/// Encodes a request with these arguments.
fn request(args: &[&[u8]]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        request.extend(format!("${}\r\n", arg.len()).into_bytes());
        request.extend_from_slice(arg);
        request.extend_from_slice(b"\r\n");
    }
    request
}

type Arguments = Vec<Vec<u8>>;

/// Parses the requests in `input` with the `redis-protocol` crate.
fn decoded(mut input: &[u8]) -> Vec<Arguments> {
    let mut requests = Vec::new();
    while let Some((frame, length)) = decode(input).unwrap() {
        let OwnedFrame::Array(args) = frame else {
            panic!("{frame:?} is not a request");
        };
        let arg = |frame| match frame {
            OwnedFrame::BulkString(arg) => arg,
            other => panic!("{other:?} is not a word"),
        };
        requests.push(args.into_iter().map(arg).collect());
        input = &input[length..];
    }
    requests
}

fn random_request(rng: &mut StdRng) -> Vec<u8> {
    let args: Arguments = (0..rng.random_range(1..6))
        .map(|_| {
            let length = [0, 1, 3, 9, 700][rng.random_range(0..5)];
            (0..length)
                .map(|_| b"\r\n$*a0-\xff"[rng.random_range(0..8)])
                .collect()
        })
        .collect();
    request(&args.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

fn random_cuts(rng: &mut StdRng, length: usize) -> Vec<usize> {
    let mut cuts: Vec<_> = (0..rng.random_range(0..8))
        .map(|_| rng.random_range(0..=length))
        .collect();
    cuts.sort_unstable();
    cuts
}

#[test]
fn valid_requests_in_any_pieces_are_parsed_like_in_another_crate() {
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..1_000 {
        let count = rng.random_range(1..5);
        let input: Vec<u8> = (0..count).flat_map(|_| random_request(&mut rng)).collect();
        let cuts = random_cuts(&mut rng, input.len());
        assert_eq!(
            requests(&input, &cuts).unwrap(),
            decoded(&input),
            "round {round}"
        );
    }
}

#[test]
fn invalid_and_too_long_requests_are_rejected() {
    let longest_allowed = b"*1048576\r\n$16777216\r\n";
    assert_eq!(
        Parser::default().step(longest_allowed),
        Ok(Parsed::Incomplete)
    );

    for (input, error) in [
        ("*1048577\r\n", "invalid multibulk length"),
        ("*x\r\n", "invalid multibulk length"),
        ("*99999999999999999999\r\n", "invalid multibulk length"),
        (
            "*1\r\n$16777217\r\n",
            "invalid bulk length 16777217, at most 16777216",
        ),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n*1\r\n", "expected '$', got '*'"),
        ("*1\r\n$1\r\nab\r\n", "a bulk string does not end with CRLF"),
        ("*1\r$1\r\na\r\n", "a line does not end with CRLF"),
        ("get \"a\r\n", "unbalanced quotes in request"),
    ] {
        assert_eq!(
            requests(input.as_bytes(), &[]),
            Err(error.into()),
            "{input:?}"
        );
    }

    assert_eq!(
        requests(&[b'a'; 70_000], &[]),
        Err("too big inline request".into())
    );
    assert_eq!(
        requests(&[b"*", [b'1'; 70_000].as_slice()].concat(), &[]),
        Err("too big mbulk count string".into())
    );

    // Empty requests are ignored.
    assert_eq!(
        requests(b"*0\r\n*-7\r\n\r\nping\r\n", &[]),
        Ok(vec![vec![b"ping".to_vec()]])
    );
}

/// If the parser started from the beginning of the request for each piece, this would take minutes.
#[test]
fn many_arguments_in_many_pieces_take_linear_time() {
    let args = vec![b"word".as_slice(); 100_000];
    let input = request(&args);
    let cuts: Vec<_> = (0..input.len()).step_by(7).collect();
    assert_eq!(requests(&input, &cuts).unwrap()[0].len(), args.len());
}
