# The front of a furniture shop.
require "json"
require "net/http"
require "sinatra/base"

class Furniture < Sinatra::Base
  helpers do
    def availability(article)
      JSON.parse(Net::HTTP.get(URI("http://127.0.0.1:8006/stock/#{article}")))
    end

    def postage(article)
      JSON.parse(Net::HTTP.get(URI("http://127.0.0.1:8002/v2/tariffs?article=#{article}")))
    end
  end

  before { content_type :json }

  get "/articles/:id" do
    { id: params[:id], stock: availability(params[:id]) }.to_json
  end

  get "/basket/:id" do
    { stock: availability(params[:id]), postage: postage(params[:id]) }.to_json
  end

  get "/about" do
    { name: "Furniture" }.to_json
  end
end

run Furniture
