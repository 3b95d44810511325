Setting.notified_events = []
Setting.rest_api_enabled = "1"
project = Project.create!(name: "Shop", identifier: "shop", is_public: true)
200.times do |n|
  Issue.create!(project: project, tracker: Tracker.first, author: User.find(1),
                subject: "Task #{n}", description: "Some *text*.")
end
