PRAGMA foreign_keys = ON;
DELETE FROM htlc WHERE peer = 7;
SELECT count(*) FROM htlc;
