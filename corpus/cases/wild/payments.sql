CREATE TABLE htlc (id INTEGER PRIMARY KEY, peer INTEGER);
CREATE TABLE payment (
    id INTEGER PRIMARY KEY, htlc INTEGER REFERENCES htlc ON DELETE SET NULL, amount INTEGER, note TEXT
);
INSERT INTO htlc SELECT value, value % 800 FROM generate_series(1, 200000);
INSERT INTO payment SELECT value, value, value * 7, hex(randomblob(20)) FROM generate_series(1, 200000);
