// An HTTP server on four of tokio's workers. It sorts as many prices as its argument says.
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

async fn best_price(count: u64) -> u64 {
    let mut prices: Vec<u64> = (0..count).map(|n| n.wrapping_mul(0x9e3779b97f4a7c15)).collect();
    prices.sort();
    prices[0]
}

async fn serve(mut client: TcpStream, count: u64) {
    let mut request = [0; 4096];
    while client.read(&mut request).await.unwrap_or(0) > 0 {
        let price = best_price(count).await;
        let reply = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{}", price % 10);
        let _ = client.write_all(reply.as_bytes()).await;
    }
}

fn main() {
    let count = std::env::args().nth(1).unwrap().parse().unwrap();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(4).enable_io().build().unwrap().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:8000").await.unwrap();
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, count));
        }
    });
}
