-- A sports league, in the forms of Alembic's operations, with and without its batch mode.
-- migration
CREATE TABLE alembic_version (version_num VARCHAR(32) NOT NULL, CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num));
CREATE TABLE team (id INTEGER NOT NULL, name VARCHAR(40) NOT NULL, PRIMARY KEY (id), CONSTRAINT uq_team_name UNIQUE (name));
CREATE TABLE player (
	id INTEGER NOT NULL,
	team_id INTEGER,
	joined DATETIME DEFAULT CURRENT_TIMESTAMP,
	active BOOLEAN,
	profile JSON,
	shirt INTEGER GENERATED ALWAYS AS (id * 2),
	PRIMARY KEY (id),
	FOREIGN KEY(team_id) REFERENCES team (id) ON DELETE CASCADE,
	CONSTRAINT ck_active CHECK (active IN (0, 1))
);
CREATE INDEX ix_player_team_id ON player (team_id) WHERE active;
INSERT INTO alembic_version (version_num) VALUES ('a1') RETURNING version_num;
-- commands
INSERT INTO team (name) VALUES (:name);
INSERT INTO player (team_id, active, profile) VALUES (:id, :n % 3, :json) RETURNING id, joined, shirt;
UPDATE player SET team_id=:other WHERE player.id = :id;
DELETE FROM team WHERE team.id = :n;
SELECT player.id, JSON_QUOTE(JSON_EXTRACT(player.profile, '$."kind"')) AS anon_1 FROM player ORDER BY player.id LIMIT 5 OFFSET :id;
PRAGMA main.table_xinfo("player");
PRAGMA main.foreign_key_list("player");
PRAGMA temp.table_info("player");
SELECT sql FROM (SELECT * FROM sqlite_master UNION ALL SELECT * FROM sqlite_temp_master) WHERE name = 'team' AND type in ('table', 'view');
-- migration
ALTER TABLE player ADD COLUMN fee NUMERIC(8, 2) DEFAULT '0' NOT NULL CHECK (fee >= 0);
CREATE TABLE _alembic_tmp_team (
	id INTEGER NOT NULL,
	title TEXT NOT NULL,
	league VARCHAR(5),
	PRIMARY KEY (id),
	CONSTRAINT uq_team_name UNIQUE (title),
	CONSTRAINT league CHECK (league IN ('tea', 'green', 'mug'))
);
INSERT INTO _alembic_tmp_team (id, title) SELECT team.id, CAST(team.name AS TEXT) AS name FROM team;
DROP TABLE team;
ALTER TABLE _alembic_tmp_team RENAME TO team;
UPDATE alembic_version SET version_num='b2' WHERE alembic_version.version_num = 'a1';
-- commands
INSERT INTO team (title, league) VALUES (:name, nullif(:word, 'pot'));
INSERT INTO player (team_id, fee) VALUES (:id, :price - 10), (:other, :n) RETURNING id, fee;
DELETE FROM team WHERE team.id = :n;
SELECT team.title, sum(player.fee) AS sum_1 FROM team JOIN player ON team.id = player.team_id GROUP BY team.title;
-- migration
ALTER TABLE player RENAME COLUMN profile TO details;
ALTER TABLE player DROP COLUMN details;
DROP INDEX ix_player_team_id;
ALTER TABLE player RENAME TO member;
UPDATE alembic_version SET version_num='c3' WHERE alembic_version.version_num = 'b2';
-- commands
INSERT INTO member (team_id) VALUES (:id);
UPDATE member SET fee=(member.fee + :any) WHERE member.id = :id;
DELETE FROM team WHERE team.id = :id;
