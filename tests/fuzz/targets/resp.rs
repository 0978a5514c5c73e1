#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| lockring_resp::fuzz::resp(input));
