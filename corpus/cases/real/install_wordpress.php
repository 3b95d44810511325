<?php
const WP_INSTALLING = true;
function wp_new_blog_notification() {}
require '../wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

wp_install('News', 'editor', 'editor@example.org', true);
update_option('permalink_structure', '');
$wpdb->query("INSERT INTO wp_posts (post_author, post_date, post_date_gmt, post_title, post_name, post_content)
    SELECT 1, '2010-01-01' + INTERVAL seq * 10 MINUTE, '2010-01-01' + INTERVAL seq * 10 MINUTE,
        CONCAT('Story ', seq), CONCAT('story-', seq), '<p>Nothing happened today.</p>'
    FROM seq_1_to_600000");
$wpdb->query('ANALYZE TABLE wp_posts');
