<?php
const DB_HOST = '127.0.0.1:8003', DB_NAME = 'wordpress', DB_USER = 'root', DB_PASSWORD = '';
const WP_HOME = 'http://127.0.0.1', WP_SITEURL = WP_HOME;
const DISABLE_WP_CRON = true, WP_HTTP_BLOCK_EXTERNAL = true;
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
