require 'json'
require 'yaml'
require 'sinatra/base'

table = (1..900).to_h do |n|
  ["c#{n}", { 'name' => "Country #{n}", 'zones' => %w[a b c d], 'tax' => n % 25 }]
end
File.write('countries.yml', table.to_yaml)

class Shop < Sinatra::Base
  set :environment, :production

  def countries = YAML.load_file('countries.yml')

  get('/hello/:id') { { id: params[:id] }.to_json }
  get('/tax/:id') { countries["c#{params[:id].to_i % 900 + 1}"].to_json }
end

run Shop
