-- The books of the peers. Each function takes one round trip, and is safe to repeat, also concurrently.
-- That would hide a step that commits twice, so the lines that end with `-- audit` record it.
CREATE TABLE repeats (sale text); -- audit
CREATE TABLE stock (sku text PRIMARY KEY, pieces int NOT NULL);
CREATE TABLE sales (id text PRIMARY KEY, sku text, quantity int, amount int, state text);
CREATE TABLE parcels (id text PRIMARY KEY);

CREATE FUNCTION reserve(sale text, article text, wanted int, cents int) RETURNS boolean AS $$ BEGIN
    INSERT INTO sales VALUES (sale, article, wanted, cents, 'sold') ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        INSERT INTO repeats VALUES (sale); -- audit
        RETURN (SELECT state <> 'sold out' FROM sales WHERE id = sale);
    END IF;
    UPDATE stock SET pieces = pieces - wanted WHERE sku = article AND pieces >= wanted;
    IF FOUND THEN RETURN true; END IF;
    UPDATE sales SET state = 'sold out' WHERE id = sale;
    RETURN false;
END $$ LANGUAGE plpgsql;

CREATE FUNCTION release(sale text) RETURNS void AS $$ BEGIN
    WITH undone AS (UPDATE sales SET state = 'released' WHERE id = sale AND state = 'sold' RETURNING *)
    UPDATE stock SET pieces = pieces + undone.quantity FROM undone WHERE stock.sku = undone.sku;
    IF NOT FOUND THEN INSERT INTO repeats SELECT id FROM sales WHERE id = sale; END IF; -- audit
END $$ LANGUAGE plpgsql;

CREATE FUNCTION ship(sale text) RETURNS void AS $$ BEGIN
    INSERT INTO parcels VALUES (sale) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN INSERT INTO repeats VALUES (sale); END IF; -- audit
END $$ LANGUAGE plpgsql;
