//! Hashes of the devices' password, made with Python's `hashlib`, libcrypt and libargon2.

pub(super) const BCRYPT: &str = "$2a$04$0123456789abcdefghijke/74OKiXZMNzbypzsVuDQPbS.YfBC.zu";
/// For the password `other`.
pub(super) const OTHER: &str = "$2y$04$0123456789abcdefghijkeM6yjMfyJtDDwSZI7uQhytjMTuBCNwAK";

pub(super) const EMQX_SALT: &str = "Na$Cl";
/// The algorithm, its salt position or MAC, and the hash. PBKDF2 has ten iterations.
pub(super) const EMQX: [(&str, &str, &str); 13] = [
    ("plain", "disable", "s3cret"),
    ("plain", "suffix", "s3cretNa$Cl"),
    ("md5", "prefix", "c2924fa61bfd5047c838b6242686c64d"),
    ("sha", "suffix", "BF91556FC80F29FD43B0A0B67DF71A78E827C819"),
    ("sha256", "disable", "1ec1c26b50d5d3c58d9583181af8076655fe00756bf7285940ba3670f99fcba0"),
    (
        "sha512",
        "prefix",
        "170f7009cdb9131a69798d881efe2312752ff325ba01152e00d17f2a31e05573599b4dde855a272f\
         b8d4bd0ae7d787fb1eecc254cb84f996913b882bdeab63e3",
    ),
    ("pbkdf2", "md5", "09f7bab4066b9bb7ff0b7bd3445a8171"),
    ("pbkdf2", "sha", "8f4dde99e5ced67703be7045b0287f847c496595c84c95be159cc98eae264dea"),
    ("pbkdf2", "sha224", "4e2a93b8f8ffbfd1685deeba6aa2d7c7b947b88e39718d31a9a32205"),
    ("pbkdf2", "sha256", "190e6f23ac7b49f4a2dd8a0af2de8d7ca5aef531"),
    ("pbkdf2", "sha384", "459297ceaedb5c823541e96f63c181f6857ffd5c1cb2f66e375369df5a1faec4"),
    ("pbkdf2", "sha512", "a5e9e86f3b8f7fcbd8e84800ad853713e42c4abdfb766d040bcb259ad18b8e55"),
    ("bcrypt", "prefix", BCRYPT),
];

pub(super) const GO_AUTH: [&str; 6] = [
    "PBKDF2$sha512$10$yMnKy8zNzs/Q0dLT1NXW1w==$9vPxvT5BrC8V2tTE+lWcEMmwvm5nRdFrPn6gRV\
         k4CQw=",
    "PBKDF2$sha256$10$yMnKy8zNzs/Q0dLT1NXW1w==$B+zMPUKvESRzsAthPfTXmbrjCBivA33z1b+wcz\
         FlJN0mVxH9TjXNxAqHi2tmbBAuCubOvv/DFZWbp/ePJfki/A==",
    "PBKDF2$sha256$10$no-base64!$tHBBViNT/9e6Y02h6hnjbfAJtAk2ebiXj7ZeD2Xm/BM=",
    "$pbkdf2-sha512$i=10,l=32$yMnKy8zNzs/Q0dLT1NXW1w$9vPxvT5BrC8V2tTE+lWcEMmwvm5nRdFr\
         Pn6gRVk4CQw",
    "$argon2id$v=19$m=64,t=3,p=2$c2l4dGVlbi1ieXRlLXNhbA$2glJ0dl8vHPGEE5JEqH9WiWbCTpzn\
         0uFAs45dJViW9k",
    BCRYPT,
];
/// Its salt only looks like Base64.
pub(super) const GO_AUTH_UTF_8: &str = "PBKDF2$sha512$10$saltsalt$xPrVJqvF7Ndz7eYP2FFVlhenRnksYiDp";
