<?php
// The back office of a shop.

final class Purchase
{
    public function __construct(private PDO $db, private array $row) {}

    public function customer(): array
    {
        $query = $this->db->prepare('select name, city from customer where id = ?');
        $query->execute([$this->row['customer_id']]);
        return $query->fetch();
    }

    public function items(): array
    {
        $query = $this->db->prepare('select title, cents from item where purchase_id = ?');
        $query->execute([$this->row['id']]);
        return $query->fetchAll();
    }

    public function toArray(): array
    {
        return $this->row + ['customer' => $this->customer(), 'items' => $this->items()];
    }
}

function database(): PDO
{
    return new PDO('mysql:host=127.0.0.1;port=8005;dbname=backoffice', 'root', '', [
        PDO::ATTR_PERSISTENT => true,
        PDO::ATTR_DEFAULT_FETCH_MODE => PDO::FETCH_ASSOC,
    ]);
}

function openPurchases(PDO $db): array
{
    $result = [];
    foreach ($db->query("select * from purchase where state = 'open' order by id") as $row) {
        $result[] = (new Purchase($db, $row))->toArray();
    }
    return $result;
}

function onePurchase(PDO $db, int $id): array
{
    $query = $db->prepare('select * from purchase where id = ?');
    $query->execute([$id]);
    return (new Purchase($db, $query->fetch()))->toArray();
}

$path = explode('/', parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH));
header('Content-Type: application/json');
echo json_encode(match ($path[1]) {
    'dispatch' => openPurchases(database()),
    'purchases' => onePurchase(database(), (int) $path[2]),
    'status' => ['ok' => true],
});
