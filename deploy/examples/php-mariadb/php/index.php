<?php
// POST adds a name to the database and writes a card, which nginx serves as a file. Every request lists the names.
header('Content-Type: text/plain; charset=utf-8');
$password = trim(file_get_contents('/run/secrets/db-password'));
$db = new PDO('mysql:host=' . getenv('DB_HOST') . ';dbname=guestbook', 'guestbook', $password);

if ($_SERVER['REQUEST_METHOD'] === 'POST') {
    $name = substr($_POST['name'] ?? 'anonymous', 0, 64);
    $db->prepare('INSERT INTO entries (name) VALUES (?)')->execute([$name]);
    file_put_contents(__DIR__ . '/cards/' . $db->lastInsertId() . '.txt', "Thank you, $name\n");
}

$names = $db->query('SELECT name FROM entries ORDER BY id')->fetchAll(PDO::FETCH_COLUMN);
echo getenv('SITE_TITLE'), ': ', implode(', ', $names), "\n";
