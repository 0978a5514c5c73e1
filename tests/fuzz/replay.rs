//! Runs a target of the fuzzer without the fuzzer.

use std::fs;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Calls `target` with each file in the folder `corpus`, and then with `mutations` random mutations
/// of these files.
pub(crate) fn replay(corpus: &str, mutations: u32, target: fn(&[u8])) {
    let mut paths: Vec<_> = fs::read_dir(corpus)
        .unwrap()
        .map(|file| file.unwrap().path())
        // An editor's lock file is a dangling link. Any other file is as good an input as ours.
        .filter(|path| path.is_file())
        .collect();
    paths.sort();
    let inputs: Vec<Vec<u8>> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
    assert!(!inputs.is_empty());
    inputs.iter().for_each(|input| target(input));

    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..mutations {
        let mut input = inputs[rng.random_range(0..inputs.len())].clone();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(0..=input.len());
            match rng.random_range(0..4) {
                0 => input.truncate(at),
                1 => input.insert(at, rng.random()),
                // The start of this input is followed by the end of another.
                2 => {
                    let other = &inputs[rng.random_range(0..inputs.len())];
                    input.truncate(at);
                    input.extend(other.iter().skip(at));
                }
                _ => {
                    if let Some(byte) = input.get_mut(at) {
                        *byte = rng.random();
                    }
                }
            }
        }
        target(&input);
    }
}
