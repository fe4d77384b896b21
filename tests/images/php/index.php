<?php
$db = pg_connect("host=db user=postgres");
pg_query($db, "CREATE TABLE IF NOT EXISTS orders (item text)");
if (isset($_GET["add"])) {
    pg_query_params($db, 'INSERT INTO orders VALUES ($1)', [$_GET["add"]]);
    file_put_contents("/site/" . basename($_GET["add"]) . ".txt", "receipt");
}
$items = pg_fetch_all_columns(pg_query($db, "SELECT item FROM orders ORDER BY item"));
echo file_get_contents("/version"), ": ", implode(" ", $items);
