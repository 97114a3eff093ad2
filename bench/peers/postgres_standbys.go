package main

import (
	"context"
	"fmt"
	"net"
	"time"
)

var standbyNames = []string{"standby1", "standby2"}

// quorumSetting makes a commit wait until one standby has flushed it. With the primary, that is a majority of three.
const quorumSetting = "synchronous_standby_names=ANY 1 (standby1, standby2)"

// delayedPostgres is a primary whose standbys stream from it through delaying proxies.
type delayedPostgres struct {
	primary  *postgresServer
	standbys []*postgresServer
	proxies  []*delayProxy
}

// start returns when both standbys are streaming. Call stop even if it fails.
func (d *delayedPostgres) start(ctx context.Context) (err error) {
	d.primary, err = startPostgres(ctx, quorumSetting)
	if err != nil {
		return err
	}
	for _, name := range standbyNames {
		if err := d.addStandby(ctx, name); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return d.waitForQuorum(ctx)
}

func (d *delayedPostgres) addStandby(ctx context.Context, name string) error {
	proxy, err := startDelayProxy(d.primary.addr(), memberDelay)
	if err != nil {
		return err
	}
	d.proxies = append(d.proxies, proxy)
	host, port, err := net.SplitHostPort(proxy.addr())
	if err != nil {
		return err
	}
	// The standby keeps the connection string of its backup. The slot retains the log that the standby has not received.
	source := fmt.Sprintf("host=%s port=%s user=postgres sslmode=disable application_name=%s", host, port, name)
	backup := []string{"pg_basebackup", "-d", source, "--write-recovery-conf", "--checkpoint=fast", "--create-slot", "--slot", name}
	standby, err := startPostgresFrom(ctx, backup, nil)
	if err != nil {
		return err
	}
	d.standbys = append(d.standbys, standby)
	return nil
}

// waitForQuorum waits up to 30 seconds for checkQuorum to succeed.
func (d *delayedPostgres) waitForQuorum(ctx context.Context) (err error) {
	for range 300 {
		err = d.checkQuorum(ctx)
		if err == nil || ctx.Err() != nil {
			break
		}
		time.Sleep(100 * time.Millisecond)
	}
	return err
}

// checkQuorum returns an error unless every standby is streaming, and can acknowledge a commit.
func (d *delayedPostgres) checkQuorum(ctx context.Context) error {
	const query = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
	var n int
	if err := d.primary.admin.QueryRow(ctx, query).Scan(&n); err != nil {
		return err
	}
	if n != len(standbyNames) {
		return fmt.Errorf("PostgreSQL has %d streaming standbys in its quorum, want %d", n, len(standbyNames))
	}
	return nil
}

func (d *delayedPostgres) stop() {
	for _, standby := range d.standbys {
		standby.stop()
	}
	if d.primary != nil {
		d.primary.stop()
	}
	for _, proxy := range d.proxies {
		proxy.stop()
	}
}
