use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;

use super::*;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Old {
    id: u32,
    name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct New {
    id: u32,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u8>,
    is_urgent: bool,
}

/// Every position in which a struct can be nested.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Nested<T> {
    Newtype(Option<T>),
    Tuple(Vec<T>, u8),
    Struct { map: BTreeMap<u8, T>, last: (T,) },
}

fn nested<T: Clone>(value: &T) -> [Nested<T>; 3] {
    [
        Nested::Newtype(Some(value.clone())),
        Nested::Tuple(vec![value.clone(); 2], 9),
        Nested::Struct {
            map: BTreeMap::from([(1, value.clone())]),
            last: (value.clone(),),
        },
    ]
}

#[test]
fn unused_fields_do_not_change_the_bytes() {
    for (id, name) in [(0, ""), (300, ""), (0, "a")] {
        let old = Old {
            id,
            name: name.into(),
        };
        let new = New {
            id,
            name: name.into(),
            ..New::default()
        };
        let bytes = encode(&nested(&old));
        assert_eq!(encode(&nested(&new)), bytes);
        assert_eq!(decode(&bytes), Ok(nested(&old)));
        assert_eq!(decode(&bytes), Ok(nested(&new)));
    }
}

#[test]
fn used_field_is_never_ignored() {
    for (limit, is_urgent) in [(Some(0), false), (None, true), (Some(1), true)] {
        let new = New {
            limit,
            is_urgent,
            ..New::default()
        };
        for value in nested(&new) {
            let bytes = encode(&value);
            assert_eq!(decode::<Nested<Old>>(&bytes), Err(Error::UnknownField));
            assert_eq!(decode(&bytes), Ok(value));
        }
    }
}

#[test]
fn unknown_variant_is_never_ignored() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Lenient {
        Known,
        #[serde(other)]
        Other,
    }
    assert_eq!(decode(&[0]), Ok(Lenient::Known));
    assert_eq!(decode::<Lenient>(&[2]), Err(Error::UnknownVariant));
}

#[test]
fn truncated_or_extended_bytes_are_rejected() {
    let new = New {
        is_urgent: true,
        ..New::default()
    };
    let mut bytes = encode(&new);
    assert_eq!(bytes, [4, 0, 0, 0, 1]);
    for length in 0..bytes.len() {
        assert_eq!(decode::<New>(&bytes[..length]), Err(Error::Malformed));
    }
    bytes.push(0);
    assert_eq!(decode::<New>(&bytes), Err(Error::TrailingBytes));
}

#[test]
fn values_without_structs_are_encoded_as_by_postcard() {
    let numbers = (200_u8, 300_u16, u64::MAX, u128::MAX, -1_i64, true, ());
    let containers = (Some("text"), None::<u8>, vec![Ok(1_u32), Err('x')]);
    let value = (numbers, containers);
    let bytes = postcard::to_vec(&value).unwrap();
    assert_eq!(encode(&value), bytes);
    assert_eq!(decode(&bytes), Ok(value));
}
