from concurrent.futures import ThreadPoolExecutor

import grpc
import requests

supplier = requests.Session()


def get_price(request, context):
    return supplier.get("http://10.213.7.2/v1/prices").content


server = grpc.server(ThreadPoolExecutor(2))
methods = {"GetPrice": grpc.unary_unary_rpc_method_handler(get_price)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Pricing", methods)])
server.add_insecure_port("127.0.0.1:8000")
server.start()
server.wait_for_termination()
