use super::*;

/// A throw-away key pair from age-keygen.
const PUBLIC_KEY: &str = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5";
const SECRET_KEY: &str = "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW";
/// A recipient whose secret key the tests do not have.
const OTHER_PUBLIC_KEY: &str = "age1pyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyyscxl7ka";
/// age encrypts in chunks of this size, each followed by a tag.
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

fn keys() -> DecryptionKeys {
    DecryptionKeys::parse(SECRET_KEY).unwrap()
}

fn encrypt(plaintext: &[u8]) -> (Vec<u8>, FileKey) {
    let (mut encryptor, key) =
        Encryptor::new(&[OTHER_PUBLIC_KEY, PUBLIC_KEY].map(|key| Recipient::parse(key).unwrap()));
    let mut file: Vec<u8> = plaintext.chunks(50_001).flat_map(|chunk| encryptor.update(chunk)).collect();
    file.extend(encryptor.finish());
    (file, key)
}

fn open(file: &[u8], keys: &DecryptionKeys) -> io::Result<Plaintext> {
    let mut on_disk = tempfile::tempfile().unwrap();
    on_disk.write_all(file).unwrap();
    Plaintext::open(on_disk, keys)
}

fn read(file: &[u8], keys: &DecryptionKeys) -> io::Result<Vec<u8>> {
    let plaintext = open(file, keys)?;
    let mut all = vec![0; usize::try_from(plaintext.bytes()?).unwrap()];
    plaintext.read_exact_at(&mut all, 0)?;
    assert_eq!(plaintext.read_at(&mut [0], all.len() as u64)?, 0);
    assert_eq!(plaintext.read_exact_at(&mut [0], all.len() as u64).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    Ok(all)
}

#[test]
fn a_download_is_decrypted_into_a_compressed_copy() {
    let plaintext = vec![7; 3 * CHUNK_BYTES];
    let (file, key) = encrypt(&plaintext);
    for download in [&file, &plaintext] {
        let mut copy = Vec::new();
        let mut source = plaintext_of(&download[..], &DecryptionKeys::of_files(&key.to_string())).unwrap();
        compression::compress(&mut source, &mut copy).unwrap();
        assert!(copy.len() < CHUNK_BYTES && read(&copy, &DecryptionKeys::default()).unwrap() == plaintext);
    }
    let mut truncated = plaintext_of(&file[..file.len() - 1], &keys()).unwrap();
    assert!(compression::compress(&mut truncated, &mut Vec::new()).is_err());
}

#[test]
fn bad_key_files_are_refused() {
    for (text, part) in [
        ("# nothing\n", "no secret key"),
        (PUBLIC_KEY, "line 1 is not an age secret key"),
        (format!("\n{}", &SECRET_KEY[..70]).as_str(), "line 2 is not an age secret key"),
        ("age-encryption.org/v1\n", "encrypted itself"),
    ] {
        let error = DecryptionKeys::parse(text).err().unwrap().to_string();
        assert!(error.contains(part) && !error.contains("AGE-SECRET"), "{error}");
    }
}

#[test]
fn unencrypted_files_need_no_key() {
    for file in [&b""[..], b"plain"] {
        assert_eq!(read(file, &DecryptionKeys::default()).unwrap(), file);
    }
}

#[test]
fn any_length_is_read_at_any_offset_with_the_identity_or_the_file_key() {
    for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, 200_000] {
        let expected: Vec<u8> = (0..length).map(|at| (at % 251).to_le_bytes()[0]).collect();
        let (file, key) = encrypt(&expected);
        assert_eq!(read(&file, &keys()).unwrap(), expected, "{length}");
        let file_keys = DecryptionKeys::parse(&format!("{}\n{key}\n", encrypt(b"another file").1)).unwrap();
        let plaintext = open(&file, &file_keys).unwrap();
        for first in [length.saturating_sub(1), 0, length.saturating_sub(CHUNK_BYTES / 2), length / 3] {
            let mut chunk = vec![0; (length - first).min(70_000)];
            plaintext.read_exact_at(&mut chunk, first as u64).unwrap();
            assert_eq!(chunk, expected[first..first + chunk.len()], "{length} from {first}");
            let read = plaintext.read_at(&mut chunk, first as u64).unwrap();
            assert!(
                (read > 0 || length == 0) && chunk[..read] == expected[first..first + read],
                "{length} from {first}"
            );
        }
    }
}

#[test]
fn corruption_truncation_and_wrong_keys_are_refused() {
    let (file, key) = encrypt(&[7; 2 * CHUNK_BYTES]);
    let payload = file.len() - 2 * (CHUNK_BYTES + TAG_BYTES);
    let file_key = DecryptionKeys::parse(&key.to_string()).unwrap();
    for at in (FIRST_LINE.len()..payload + 3).chain([file.len() / 2, file.len() - 1]) {
        let mut flipped = file.clone();
        flipped[at] ^= 1;
        assert!(read(&flipped, &file_key).is_err(), "byte {at}");
    }
    let error = |file: &[u8], keys: &DecryptionKeys| open(file, keys).err().unwrap().to_string();
    for length in [30, payload - 1, payload, payload + 5, payload + CHUNK_BYTES + TAG_BYTES, file.len() - 1] {
        assert_eq!(error(&file[..length], &keys()), corrupt().to_string(), "{length} bytes");
    }
    assert_eq!(error(&[&file[..], b"x"].concat(), &keys()), corrupt().to_string());
    assert!(error(&file, &DecryptionKeys::default()).contains("--identity"));
    assert!(error(&encrypt(b"another file").0, &file_key).contains("none of the keys opens it"));
}

#[test]
fn an_oversized_header_is_refused_without_parsing_it() {
    let (file, _) = encrypt(b"");
    for stanzas in ["-> a\n\n".repeat(10_000), format!("-> {}\n\n", "a".repeat(1 << 20))] {
        let file = [FIRST_LINE, stanzas.as_bytes(), &file[FIRST_LINE.len()..]].concat();
        assert_eq!(open(&file, &DecryptionKeys::default()).err().unwrap().to_string(), corrupt().to_string());
    }
}
